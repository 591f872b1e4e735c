"""A run goes on after torch's profiler has ended, although some of its messages are still in flight."""

import ctypes

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES
from pool import Pool
from pretended_hosts import on_host
from waiting import until

pytestmark = pytest.mark.slow

M_MMAP_THRESHOLD = -3
STEPS = 12


def profile_and_train_on(rank: int, _workers: int, spec: str, hosts: str, lag: int) -> None:
    """The last host makes its last `lag` steps only when rank 0 has read its profile."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 14)  # Each use of a freed record then crashes.
    store, model = dist.distributed_c10d._get_default_store(), loops.mlp()
    with on_host(hosts, rank):
        relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model))

    def train(steps: int) -> None:
        for step in range(steps):
            loops.step(model, optimizer, rank, step)

    for number in range(2):
        train(STEPS)
        if rank == 0:
            with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
                train(STEPS)
            assert "aten::addmm" in {event.key for event in profile.key_averages()}
            del profile
            store.set(f"profiled {number}", "")
        else:
            late = lag if hosts[rank] == hosts[-1] else 0
            train(STEPS - late)
            until(lambda key=f"profiled {number}": store.check([key]))
            train(late)
    train(STEPS)
    relaxed.detach()


@pytest.mark.parametrize(
    ("spec", "hosts", "lag"),
    [
        *((FAMILIES[family], "ab", 0) for family in ("compressed", "local", "diloco", "gossip", "asynchronous")),
        (FAMILIES["local"], "aabb", 0),
        (FAMILIES["delayed"], "ab", 1),
        ("relax updates { every = 2, delay = 1 }", "ab", 1),
    ],
)
def test_a_run_survives_the_profiler(pool: Pool, spec: str, hosts: str, lag: int) -> None:
    try:
        pool.run(profile_and_train_on, len(hosts), spec, hosts, lag)
    finally:
        pool.close()


def profiled_events(rank: int, _workers: int, spec: str) -> set[str]:
    model = loops.mlp()
    relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model), check_every=0)
    for step in range(4):
        loops.step(model, optimizer, rank, step)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        loops.step(model, optimizer, rank, 4)
    relaxed.detach()
    return {event.key for event in profile.key_averages()}


@pytest.mark.parametrize("spec", ["four_bits", FAMILIES["compressed"]])
def test_no_send_has_a_record_that_could_outlive_the_profiler(pool: Pool, spec: str) -> None:
    """A step ends when its means have arrived. Its own sends may end later, and would then write to their records."""
    for events in pool.run(profiled_events, 2, spec):
        assert any(key.startswith("relaxc::") for key in events) and "gloo:send" not in events, events
