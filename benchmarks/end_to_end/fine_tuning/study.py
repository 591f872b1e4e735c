"""The methods of the study, and the settings of a run."""

from typing import NamedTuple

from benchmarks.convergence import specs

MODEL = "distilbert/distilgpt2"
HOSTS = 2
DEFAULT, LATE_UPDATES, RING = WITH_RELAXC = (
    "relaxc run",
    "relaxc run --spec late_updates",
    "relaxc run --spec ring.relax",
)
NAMED_SPECS = {LATE_UPDATES: "late_updates", RING: specs.RING}
POWERSGD, ALONE, FP16_HOOK = "DDP with the PowerSGD hook", "one host alone", "DDP with the fp16 hook"
DDP = "DDP"


class Setting(NamedTuple):
    """The settings of a run. The other values are the defaults of examples/fine_tune.py."""

    target: float
    """The held-out loss at which a run ends."""
    evaluate_from: int
    """The first step after which the loss is evaluated. No method has reached the target at this step."""
    most_steps: int
    """The step limit, at which a run ends even if it has missed the target."""
    held_out: int
    """The sequences of the evaluation."""
    model: str = MODEL
    mbit: int = 120
    global_batch: int = 16
    """The sequences of a step, on all hosts together."""
    length: int = 128
    """The tokens of a sequence."""
