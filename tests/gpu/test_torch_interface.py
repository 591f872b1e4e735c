"""Scripts train over NCCL as they do with plain torch. The mock GPU reports races, and a wrong order of launches."""

from collections.abc import Iterator
from dataclasses import replace

import gpu
import pytest
from fuzzing.stages import verdict_of
from pipelines import pipeline_script
from random_scripts.comparison import Comparison
from random_scripts.generator import STEP, first_lines, random_script
from random_scripts.script import Script

TRAIN = ("backward(model)", STEP)


@pytest.fixture(scope="module")
def comparison() -> Iterator[Comparison]:
    gpu.needs_devices(4)
    pools = Comparison("cuda")
    yield pools
    pools.close()


def script_of(*lines: str) -> Script:
    return Script("hsdp", (2, 2), (*first_lines("hsdp", (2, 2), [], []), *lines))


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize("schedule", ["Schedule1F1B", "ScheduleInterleaved1F1B"])
def test_a_pipeline_exchanges_over_nccl(comparison: Comparison, schedule: str) -> None:
    """With the interleaved schedule, each rank has two plans."""
    script = replace(pipeline_script(schedule), uses_two_hosts=False)
    expected = comparison.with_torch(script)
    for spec in ("allreduce", "four_bits"):
        assert "over NCCL" in comparison.compare(replace(script, spec=spec), expected)[0].log[0]


@pytest.mark.also_mock_nccl
def test_automatic_mode_switches_under_manual_finalization(comparison: Comparison) -> None:
    step = ("backward(model)", "backward(model)", "model.finalize_backward(async_op=True).wait()", STEP)
    script = script_of("model.set_manual_backward_finalization(True)", *5 * step)
    assert comparison.compare(replace(script, switches=(1, 3, 4)))[0].exchanges == 3


def test_the_plan_waits_for_fsdp_in_a_pass_that_is_not_the_last_one(comparison: Comparison) -> None:
    last = "model.set_is_last_backward({})".format
    comparison.compare(script_of(*2 * (last(False), "backward(model)", last(True), *TRAIN)))


@pytest.mark.parametrize(("spec", "switches"), [("allreduce", (1,)), ("allreduce", None), ("late_updates", None)])
def test_offloading_frees_the_shards(comparison: Comparison, spec: str, switches: tuple[int, ...] | None) -> None:
    offload = (
        "from torch.multiprocessing.reductions import StorageWeakRef",
        "old = [StorageWeakRef(weight.to_local().untyped_storage()) for weight in model.parameters()]",
        "model.cpu()",
        "assert all(storage.expired() for storage in old)",
        "model.cuda()",
    )
    script = replace(script_of(*2 * TRAIN, *offload, *2 * TRAIN), spec=spec, switches=switches)
    assert comparison.compare(script)[0].exchanges >= 3


@pytest.mark.parametrize("seed", range(6))
def test_a_random_script(comparison: Comparison, seed: int) -> None:
    script = random_script(seed)
    # Also without relaxc, autograd's term of a penalty races with the stream on which FSDP reduces.
    script = replace(script, lines=tuple(line.replace("penalty(model) + ", "") for line in script.lines))
    verdict = verdict_of(comparison.check, script)
    assert not verdict.is_fault, f"{verdict.kind}\n{verdict.details}\n{script}"
