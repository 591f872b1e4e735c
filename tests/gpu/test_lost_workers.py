"""The last of three workers is killed or falls silent. The mock GPU reports any race that the others are left with,
and the mock NCCL fills the buffers of an aborted call with NaN."""

import os
import signal
import time
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import gpu
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import gradient, model_of
from pool import Pool
from waiting import HANG

import relaxc
from relaxc.comm import transport as nccl
from relaxc.errors import ExchangeError

SHAPES = {"a": (9, 37), "b": (1,), "c": (130,)}
SPECS = {
    "exact": "relax gradients",
    "compressed": "relax gradients { compress = 8bit }",
    "delayed": "relax gradients { compress = 8bit, delay = 1, compensate = none }",
    "DiLoCo": "relax updates { every = 2 }",
    "gossip": "relax weights { topology = ring }",
    "asynchronous": "swarm",
}
WORKERS, FAILS_IN = 3, 3
TIMEOUT = 20
"""Seconds. NCCL's watchdog gets its limit at attach, so the healthy iterations have this limit, too."""
CONNECT_TIMEOUT = 8
"""Seconds for the sum that tests a new NCCL group, in which the last worker never takes part."""


class Model(torch.nn.Module):
    """Parameters with a forward pass, which starts an iteration."""

    def __init__(self, weights: torch.nn.ParameterDict) -> None:
        super().__init__()
        self.weights = weights

    def forward(self, rank: int, iteration: int) -> torch.Tensor:
        return torch.stack([(p * gradient(rank, iteration, p, n)).sum() for n, p in enumerate(self.parameters())]).sum()


@pytest.fixture
def store() -> dist.TCPStore:
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def fail(how: str) -> None:
    """`killed` closes the sockets, `stopped` leaves them open, and `hangs` even answers the failure detector."""
    if how == "hangs":
        time.sleep(1000)
    if how == "raises":
        time.sleep(1)  # The others then wait in the backend.
        raise RuntimeError("out of memory")
    os.kill(os.getpid(), signal.SIGKILL if how == "killed" else signal.SIGSTOP)


def prepared(rank: int, spec: str) -> tuple[Any, torch.optim.Optimizer, Any]:
    """Return a model, its optimizer and a plan whose kernels are built, when all workers have them."""
    model = Model(model_of(SHAPES)).to(gpu.use_device(rank))
    plan = relaxc.compile(spec)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    plan.attach(model, optimizer).detach()
    dist.barrier()
    return model, optimizer, plan


def weights_of(model: Any) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for p in model.parameters()]).cpu()


def train_until_the_error(rank: int, _workers: int, spec: str, transport: str, how: str) -> str:
    model, optimizer, plan = prepared(rank, spec)
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"  # as torchrun does; the pool replaces this process
    relaxed = plan.attach(model, optimizer, timeout=TIMEOUT, transport=transport)
    assert relaxed.stats()["transport"] == transport
    with pytest.raises(ExchangeError) as raised:  # noqa: PT012 - the iteration of the error depends on the spec
        for iteration in range(FAILS_IN + 4):
            before = weights_of(model)
            if (rank, iteration) == (WORKERS - 1, FAILS_IN):
                fail(how)
            optimizer.zero_grad(set_to_none=False)
            model(rank, iteration).backward()
            optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    torch.cuda.synchronize()  # no kernel of NCCL still waits for the lost worker
    time.sleep(1.5)  # torch's watchdog looks once a second
    assert weights_of(model).isfinite().all()
    assert "gradients" not in spec or torch.equal(weights_of(model), before)
    return str(raised.value)


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize(
    ("family", "transport", "how"),
    [
        ("exact", "nccl", "killed"),
        ("delayed", "nccl", "killed"),
        ("DiLoCo", "nccl", "killed"),
        ("compressed", "nccl", "stopped"),
        ("gossip", "nccl", "hangs"),
        ("compressed", "gloo", "killed"),
        ("DiLoCo", "gloo", "stopped"),
    ],
)
def test_the_others_name_the_lost_worker_and_keep_their_weights(
    pool: Pool, family: str, transport: str, how: str
) -> None:
    for error in pool.run(train_until_the_error, WORKERS, SPECS[family], transport, how, failing=1):
        assert "RX0603" in error and "rank 2" in error, error


def connect_until_the_error(rank: int, _workers: int, absent: int, how: str) -> str:
    model, optimizer, plan = prepared(rank, SPECS["exact"])
    failing = patch("relaxc.comm.transport._make_group", lambda *_: fail(how))
    wait, limit = nccl._wait_until, timedelta(seconds=CONNECT_TIMEOUT if how == "hangs" else HANG)
    with (
        failing if rank == absent else nullcontext(),
        patch.object(nccl, "_wait_until", lambda condition, groups: wait(condition, replace(groups, timeout=limit))),
        pytest.raises(ExchangeError) as raised,
    ):
        plan.attach(model, optimizer, transport="nccl")
    return str(raised.value)


@pytest.mark.parametrize(("how", "said"), [("killed", "rank 2 is lost"), ("hangs", f"within {CONNECT_TIMEOUT} s")])
def test_connecting_over_nccl_ends_if_a_worker_stays_away(pool: Pool, how: str, said: str) -> None:
    for error in pool.run(connect_until_the_error, WORKERS, WORKERS - 1, how, failing=1):
        assert "RX0691" in error and said in error, error


def test_connecting_over_nccl_ends_if_rank_0_fails_before_it_has_sent_its_id(pool: Pool) -> None:
    """The backend of each other rank would wait for this id four times as long as `pool.run` does."""
    for error in pool.run(connect_until_the_error, WORKERS, 0, "raises"):
        assert "RX0691" in error and "out of memory" in error, error
    pool.close()  # The workers still have a thread that waits.


def train_as_a_member(
    rank: int, _workers: int, spec: str, backend: str, how: str, port: int, offload: bool = False
) -> bytes:
    """Return the average of the weights, some iterations after the others have gone on alone."""
    model, optimizer, plan = prepared(rank, spec)
    dist.destroy_process_group()
    os.environ["LOCAL_RANK"] = str(rank + 1)  # torch alone would give an NCCL group the wrong GPU
    membership = relaxc.membership(f"127.0.0.1:{port}", min_workers=2, backend=backend)
    relaxed = plan.attach(model, optimizer, membership=membership, offload=offload)
    assert relaxed.stats()["transport"] == "gloo"
    together = alone = 0
    while alone < 4:
        optimizer.zero_grad()
        loss = model(rank, relaxed.iterations)
        if together == 1 and backend == "nccl":  # connects the script's group, which must then close without rank 2
            dist.all_reduce(count := torch.ones(1, device=loss.device))
            assert count.item() == WORKERS
        if rank == WORKERS - 1 and together == FAILS_IN:
            fail(how)
        loss.backward()
        optimizer.step()
        together += membership.workers == WORKERS
        alone += together > 0 and membership.workers < WORKERS
    with relaxed.consensus():
        weights = weights_of(model)
    relaxed.detach()
    assert weights.isfinite().all()
    return weights.numpy().tobytes()


@pytest.mark.parametrize(
    ("family", "backend", "how"),
    [
        ("compressed", "gloo", "killed"),
        ("compressed", "nccl", "stopped"),
        ("delayed", "nccl", "killed"),
        ("DiLoCo", "gloo", "killed"),
        ("asynchronous", "nccl", "killed"),
    ],
)
def test_an_aborted_iteration_leaves_no_race(
    pool: Pool, store: dist.TCPStore, family: str, backend: str, how: str
) -> None:
    """A membership uses Gloo, whatever the backend of the user's group is."""
    first, second = pool.run(train_as_a_member, WORKERS, SPECS[family], backend, how, store.port, failing=1)
    assert first == second


@pytest.mark.parametrize("family", ["compressed", "DiLoCo"])
def test_members_that_offload_go_on_without_a_killed_member(pool: Pool, store: dist.TCPStore, family: str) -> None:
    arguments = (SPECS[family], "gloo", "killed", store.port, True)
    first, second = pool.run(train_as_a_member, WORKERS, *arguments, failing=1)
    assert first == second
