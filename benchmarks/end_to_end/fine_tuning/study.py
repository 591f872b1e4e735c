"""The setting of the study, its methods and its result file."""

from typing import NamedTuple

from benchmarks.support.results import Results

MODEL = "distilbert/distilgpt2"
HOSTS = 2
DEFAULT, LATE_UPDATES, ALONE, FP16_HOOK, DDP = METHODS = (
    "relaxc run",
    "relaxc run --spec late_updates",
    "one host alone",
    "DDP with the fp16 hook",
    "DDP",
)
(RESULTS,) = Results.of_scripts(__file__, "results")


class Setting(NamedTuple):
    """The values that all methods share. The other values are the defaults of examples/fine_tune.py."""

    model: str
    mbit: int
    steps: int
    global_batch: int
    """The sequences of a step, on all hosts together."""
    length: int
    """The tokens of a sequence."""
    held_out: int
    """The sequences of the evaluation."""


SETTING = Setting(MODEL, mbit=120, steps=24, global_batch=16, length=128, held_out=16)
