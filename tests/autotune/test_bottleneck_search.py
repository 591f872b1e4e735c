"""Real workers find their bottleneck. Only the tests move the clock, so the machine's load doesn't matter."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import Mock, patch

import loops
import pytest
import torch
from autotuning import SLOW, SLOW_LINK, train
from families import FAMILIES
from log_lines import logged
from pool import Pool
from pretended_hosts import on_host
from simulated_link import FRACTIONS, simulated_link
from waiting import HANG, repeat_until_all, until

import relaxc
from relaxc.autotune import bottleneck_search, observer, timer, tuner
from relaxc.integrations.ddp.wrapper import model_of
from relaxc.worker.execution.optimizer_programs import OptimizerPrograms
from relaxc.worker.worker import Worker

PLACES = {
    "buffers": (torch.nn.parallel.DistributedDataParallel, "_sync_module_buffers"),
    "bucket": (Worker, "ready"),
    "finish": (Worker, "finish"),
    "pre_step": (OptimizerPrograms, "pre_step"),
    "post_step": (OptimizerPrograms, "post_step"),
}
"""The calls in which a rank may wait for a straggler."""


@contextmanager
def training(
    rank: int, hosts: str, family: str, place: str, passes: int = 1
) -> Iterator[tuple[Callable[[], None], Any]]:
    """Yield a step and the wrapper. The last rank loads for 2 s. The others load for 1 s, and wait 1 s in `place`."""
    now, due, original = [0.0], [], getattr(*PLACES[place])
    is_slow = rank == len(hosts) - 1

    def wait(*arguments: Any) -> Any:
        now[0] += due.pop() if due else 0
        return original(*arguments)

    def closure() -> None:
        now[0] += 1 + is_slow
        due[:] = [not is_slow]
        optimizer.zero_grad()
        loops.backward(model, rank, 0)

    def step() -> None:
        for _ in range(passes - 1):
            closure()
        optimizer.step(closure)  # Lightning steps in this way.

    with (
        on_host(hosts, rank),
        patch.dict(tuner._autotuners, clear=True),
        patch.dict(observer._observers, clear=True),
        patch("relaxc.autotune.summary._written_summaries"),
        patch("socket.gethostname", return_value="localhost"),
        patch.object(timer.StepTimer, "_mark", lambda _: now[0]),
        patch.object(timer, "_engine_seconds", return_value=(0.0, 0.0)),
        patch.object(*PLACES[place], wait),
    ):
        (module := loops.mlp()).register_buffer("statistics", torch.zeros(1))
        model = relaxc.DistributedDataParallel(module, spec=loops.plan(FAMILIES[family]) if family else None)
        optimizer = loops.sgd(model, lr=0.001)
        yield step, model
        model.detach()


def with_straggler(rank: int, _workers: int, hosts: str, family: str, place: str) -> tuple[list[str], bool]:
    with training(rank, hosts, family, place) as (step, model), logged() as lines:
        repeat_until_all(step, lambda: rank or any("this straggler" in line for line in lines))
        watcher = model_of(model).hook.watcher
        owner = watcher.observer if family else watcher.autotuner
        first = owner.summary.as_record().plans[0].bottleneck
        repeat_until_all(step, lambda: rank or owner.summary.as_record().plans[0].bottleneck is not first)
    return lines, owner.timer.samples()[-1].sending is not None


@pytest.mark.parametrize(
    ("hosts", "family", "place"),
    [
        ("ab", "", "buffers"),
        ("ab", "exact", "finish"),
        pytest.param("aabb", "compressed", "bucket", marks=SLOW),
        pytest.param("aabb", "local", "bucket", marks=SLOW),
        pytest.param("abc", "delayed", "pre_step", marks=SLOW),
        *(pytest.param("abc", family, "post_step", marks=SLOW) for family in ("diloco", "gossip", "asynchronous")),
    ],
)
def test_a_long_run_names_its_straggler_once(pool: Pool, hosts: str, family: str, place: str) -> None:
    logs, uses_link = zip(*pool.run(with_straggler, len(hosts), hosts, family, place), strict=True)
    (named,) = (line for lines in logs for line in lines if "this straggler" in line)
    assert named.startswith(
        f"rank {len(hosts) - 1} on localhost computes for 2 s per step, and the other ranks for 1 s"
    )
    verdicts = sum("limited by a straggler: it waits 0 for the network and 1 s for" in line for line in logs[0])
    assert verdicts == (family != "asynchronous")
    assert uses_link == ((True, False, True, False) if family == "local" else (True,) * len(hosts))


def with_accumulation(rank: int, _workers: int) -> list[str]:
    with training(rank, "ab", "exact", "finish", passes=2) as (step, _), logged() as lines:
        repeat_until_all(step, lambda: rank or any("this straggler" in line for line in lines))
    return lines


def test_a_long_run_that_accumulates_gives_the_times_of_a_micro_batch(pool: Pool) -> None:
    log = "\n".join(pool.run(with_accumulation, 2)[0])
    assert "a micro-batch with `relax gradients` is limited by a straggler" in log and "2 s per micro-batch" in log


def with_switch(rank: int, _workers: int) -> Any:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=300))
        optimizer = loops.sgd(model, lr=0.001)
        for _ in range(20):
            train(model, optimizer, link, 1)
            rounds = [period.search._round for period in model.relaxed._model.autotuner.summary._periods]
            for each in filter(None, rounds):
                each._poller._thread.join(HANG)
        return link.summary().plans


def test_the_plans_before_and_after_a_switch_have_their_own_bandwidth(pool: Pool) -> None:
    for plan, fraction in zip(pool.run(with_switch, 2)[0], (1, FRACTIONS["four_bits"]), strict=True):
        assert plan.bottleneck.limit == "network" and not plan.bottleneck.stragglers
        assert plan.bottleneck.bits_per_second == pytest.approx(8 * plan.bytes / plan.steps / fraction, rel=0.2)


def with_silent_rank(rank: int, _workers: int, hangs: bool) -> Any:
    """The samples of rank 1 never reach the store."""
    released = threading.Event()
    store = Mock(set=Mock(side_effect=(lambda *_: released.wait(HANG)) if hangs else RuntimeError))
    with training(rank, "ab", "exact", "finish") as (step, model), ExitStack() as stack:
        stack.callback(released.set)
        store.check.return_value = False
        stack.enter_context(
            patch.object(bottleneck_search, "own_client", lambda _: store if rank else Mock(check=store.check))
        )
        for _ in range(20):
            step()
        assert rank == 0 or until(lambda: store.set.call_count) == 1
        return model_of(model).hook.watcher.observer.summary.as_record().plans[0]


@pytest.mark.parametrize("hangs", [False, True])
def test_neither_a_step_nor_the_summary_waits_for_missing_samples(pool: Pool, hangs: bool) -> None:
    assert [(plan.steps, plan.bottleneck) for plan in pool.run(with_silent_rank, 2, hangs)] == [(20, None)] * 2
