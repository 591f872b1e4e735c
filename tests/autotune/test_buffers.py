"""DDP's broadcast of the buffers counts in the autotuner's formula and in the run summary."""

import inspect
import warnings
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import FAST_LINK, SLOW_LINK, train
from pool import Pool
from simulated_link import COMPUTING, simulated_link
from waiting import until

import relaxc
from relaxc.autotune import observer, tuner
from relaxc.autotune.summary import RunSummary

GRADIENT_BYTES = sum(p.nbytes for p in loops.mlp().parameters())
STEPS = 30
ADVICE = "of buffers before each forward pass"


def with_mask(size: int, **options: Any) -> relaxc.DistributedDataParallel:
    """The model gets its buffer after it is wrapped, as in pruning."""
    module = loops.mlp()
    module.register_buffer("flag", torch.ones(0))
    model = relaxc.DistributedDataParallel(module, **options)
    module.register_buffer("mask", torch.ones(size, dtype=torch.bool))
    return model


def summary_of_run() -> RunSummary:
    if tuner._autotuners:
        return tuner._autotuners[dist.group.WORLD].summary
    (only,) = observer._observers[dist.group.WORLD].values()
    return only.summary


def run(rank: int, workers: int, size: int, wait: float, options: dict[str, Any]) -> tuple[Any, list[str]]:
    with simulated_link("ab", wait) as link:
        model = with_mask(size, **options)
        train(model, loops.sgd(model), link, STEPS)
        summary = summary_of_run()
        until(lambda: rank or summary._periods[-1].search.result)
        dist.barrier()
        summary.update()
        return summary.as_record(), [line for line in link.lines if ADVICE in line]


@pytest.mark.parametrize("options", [{}, {"spec": "two_bits"}])
def test_the_summary_counts_large_buffers_and_names_them_once(pool: Pool, options: dict[str, str]) -> None:
    size = GRADIENT_BYTES // 2
    (record, advice), (_, of_rank_1) = pool.run(run, 2, size, SLOW_LINK, options)
    assert record.torch_bytes == pytest.approx(STEPS * (GRADIENT_BYTES + size), abs=2 * size)
    assert (
        size * (record.plans[-1].steps - 2)
        < record.plans[-1].bytes
        < (size + GRADIENT_BYTES / 1.5) * record.plans[-1].steps
    )
    assert len(advice) == 1 and advice[0].startswith(f"DDP broadcasts {size} bytes") and not of_rank_1
    argument = advice[0].partition("=False to DDP")[0].split()[-1]
    assert argument in inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters
    record, advice = pool.run(run_without_warnings, 2, size, SLOW_LINK, options | {argument: False})[0]
    assert record.torch_bytes == STEPS * GRADIENT_BYTES and not advice


def run_without_warnings(*arguments: Any) -> tuple[Any, list[str]]:
    with warnings.catch_warnings():
        warnings.simplefilter("error", FutureWarning)
        return run(*arguments)


@pytest.mark.parametrize(
    ("size", "wait", "options"),
    [(4, SLOW_LINK, {}), (GRADIENT_BYTES, FAST_LINK, {}), (GRADIENT_BYTES, SLOW_LINK, {"spec": "local_sgd"})],
)
def test_buffers_that_do_not_matter_are_not_named(pool: Pool, size: int, wait: float, options: dict[str, str]) -> None:
    assert not pool.run(run, 2, size, wait, options)[0][1]


def test_the_formula_expects_no_plan_to_shorten_the_broadcast(pool: Pool) -> None:
    """Half of the bytes are buffers, and so is over half of the wait."""
    record, _ = pool.run(run, 2, GRADIENT_BYTES, SLOW_LINK, {})[0]
    assert COMPUTING + SLOW_LINK / 2 < record.plans[-1].predicted_step_seconds < COMPUTING + 0.7 * SLOW_LINK
