"""A named spec trains a pipeline with replicas. Automatic mode leaves it to torch."""

from dataclasses import replace

import numpy as np
import pytest
from cases import some_of
from fuzzing.stages import Refusal
from pipelines import WIDTH, pipeline_script
from random_scripts.comparison import Comparison

SCHEDULES = ("Schedule1F1B", "ScheduleGPipe", "ScheduleInterleaved1F1B", "ScheduleInterleavedZeroBubble")
CANT_KEEP_EQUAL = "can't keep these copies equal"


@pytest.mark.parametrize(
    ("schedule", "wrapper"),
    some_of(
        [*((each, "fsdp") for each in SCHEDULES), ("Schedule1F1B", "ddp")],
        ("Schedule1F1B", "fsdp"),
        ("ScheduleInterleavedZeroBubble", "fsdp"),
    ),
)
def test_a_pipeline_has_the_bits_of_torch_in_both_modes(comparison: Comparison, schedule: str, wrapper: str) -> None:
    script = pipeline_script(schedule, wrapper)
    expected = comparison.with_torch(script)
    named, automatic = (comparison.compare(each, expected) for each in (script, replace(script, switches=(1,))))
    for found in (named, automatic):
        assert all(np.array_equal(a.weights, b.weights) for a, b in zip(found, expected, strict=True))
    assert {each.exchanges for each in named} == {6 if "Interleaved" in schedule else 3}
    assert "`--spec four_bits` trains the model" in automatic[0].log[0]


@pytest.mark.parametrize(
    "spec",
    some_of(
        (
            "allreduce", "four_bits", "two_bits", "low_rank", "late_updates", "late_signs", "relax gradients { delay = 1 }",
            "relax weights { every = 2 }", "relax updates { every = 2, delay = 1 }", "compress=8bit, topology=ring, delay=2",
        ),
        "four_bits", "late_updates",
    ),
)  # fmt: skip
def test_a_weight_that_two_stages_share_stays_equal_or_the_log_warns(comparison: Comparison, spec: str) -> None:
    found = comparison.compare(
        replace(pipeline_script(steps=70 if spec.startswith("late_") else 6, is_tied=True), spec=spec)
    )
    first, last = found[0].weights[: WIDTH * WIDTH], found[1].weights[-WIDTH * WIDTH :]
    has_warned = any(CANT_KEEP_EQUAL in line for line in found[0].log)
    assert has_warned != (spec in ("allreduce", "four_bits", "two_bits")), found[0].log
    assert has_warned or np.array_equal(first, last)
    if spec in ("allreduce", "four_bits", "two_bits", "low_rank", "relax weights { every = 2 }"):
        assert np.array_equal(found[0].weights, found[2].weights), "the replicas of a stage are equal"


@pytest.mark.slow
def test_an_asynchronous_spec_is_refused(comparison: Comparison) -> None:
    with pytest.raises(Refusal, match="RX0427"):
        comparison.compare(replace(pipeline_script(), spec="swarm"))
