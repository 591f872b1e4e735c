"""A leader that exchanges over Gloo forwards the results over NCCL. They match a run on CPUs bit for bit."""

import copy
import os
import signal
from typing import Any
from unittest.mock import patch

import gpu
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import backward, model_of, plan_of
from pool import Pool
from pretended_hosts import on_host

from relaxc.errors import ExchangeError

SHAPES = {"weight": (33, 37), "bias": (33,), "other": (5, 40)}
RING = "compress=8bit, topology=ring, delay=2"
DELAYED = {
    "ring": RING,
    "late updates": "late_updates",
    "delayed": "compress=4bit, delay=1",
    "delayed and exact": "relax gradients { delay = 1, compensate = none }",
    "DiLoCo": "relax updates { every = 2, delay = 1 }",
}
UNDELAYED = {"local steps": "relax weights { every = 2 }", "gossip": "relax weights { topology = ring }"}
"""These specs take Gloo only on a link with a long latency."""
READ_TWICE = """algorithm twice { step  let own = weight
  let exact = mean(own)  let rough = mix(own, ring, compress = 8bit)
  weight += (exact + rough - 2 * own) / 4
  after 1 { weight += (exact + rough - 2 * own) / 8 } }
relax with twice"""
"""The delayed block has no wait, and so no broadcast. One of its results stays encoded."""
STEPS, SAVED_AFTER = 7, 4


class Run:
    """A model with an attached plan, whose link has a round trip of 50 ms."""

    def __init__(self, spec: str, hosts: str, device: torch.device | str, **options: Any) -> None:
        self.model = model_of(SHAPES).to(device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=2.0**-6, foreach=False)
        with on_host(hosts, dist.get_rank()), patch("timeit.Timer.timeit", return_value=0.05):
            self.relaxed = plan_of(spec, SHAPES).attach(self.model, self.optimizer, **options)

    def train(self, first: int, end: int) -> torch.Tensor:
        for iteration in range(first, end):
            backward(self.model, dist.get_rank(), iteration)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return torch.nn.utils.parameters_to_vector(self.model.parameters()).detach().cpu()


def train_and_count(rank: int, _workers: int, spec: str, hosts: str) -> None:
    on_cpu = Run(spec, hosts, "cpu")
    wanted = on_cpu.train(0, STEPS)
    on_cpu.relaxed.detach()
    run = Run(spec, hosts, gpu.use_nccl())
    assert torch.equal(run.train(0, STEPS), wanted)
    run.relaxed.detach()
    stats, over_gloo = run.relaxed.stats(), run.relaxed._worker.programs.engine.counters()["bytes_sent"]
    assert stats["transport"] == "gloo"
    is_leader = hosts.index(hosts[rank]) == rank
    assert over_gloo == pytest.approx(stats["predicted_bytes"] * is_leader, rel=0.01)


@pytest.mark.parametrize(
    ("family", "hosts"), [*((family, "aab") for family in DELAYED | UNDELAYED), ("late updates", "abca")]
)
def test_gloo_carries_only_the_bytes_of_the_link(pool: Pool, family: str, hosts: str) -> None:
    pool.run(train_and_count, len(hosts), (DELAYED | UNDELAYED)[family], hosts)


def resume(_rank: int, workers: int, spec: str) -> None:
    device = gpu.use_nccl("cpu:gloo,cuda:nccl")
    first = Run(spec, "aab", device)
    first.train(0, SAVED_AFTER)
    weights, own = copy.deepcopy(first.model.state_dict()), first.relaxed.state_dict()
    wanted = first.train(SAVED_AFTER, STEPS)
    first.relaxed.detach()
    dist.all_gather_object(states := [{}] * workers, own)
    union = {key: value for state in states for key, value in state.items()}
    for transport, state in (("auto", own), ("auto", union), ("gloo", union)):
        second = Run(spec, "aab", device, transport=transport)
        second.model.load_state_dict(weights)
        second.relaxed.load_state_dict(state)
        assert torch.equal(second.train(SAVED_AFTER, STEPS), wanted), transport
        second.relaxed.detach()


@pytest.mark.parametrize("family", ["ring", "late updates"])
def test_a_follower_resumes_with_the_results_that_its_leader_has_saved(pool: Pool, family: str) -> None:
    pool.run(resume, 3, DELAYED[family])


def test_a_follower_resumes_with_a_result_that_is_read_at_once_and_later(pool: Pool) -> None:
    pool.run(resume, 3, READ_TWICE)


def train_until_the_error(rank: int, _workers: int, hosts: str) -> str:
    run = Run("late_updates", hosts, gpu.use_nccl())
    run.train(0, 3)
    with pytest.raises(ExchangeError) as raised:  # noqa: PT012 - the iteration of the error depends on the host
        backward(run.model, rank, 3)
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        run.optimizer.step()
        run.train(4, 12)
    torch.cuda.synchronize()  # No broadcast still waits.
    assert all(weight.isfinite().all() for weight in run.model.parameters())
    return str(raised.value)


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize("hosts", ["aab", "abb"], ids=["other host", "follower"])
def test_a_lost_process_ends_the_broadcast(pool: Pool, hosts: str) -> None:
    for error in pool.run(train_until_the_error, 3, hosts, failing=1):
        assert "RX0603" in error and "rank 2" in error, error
