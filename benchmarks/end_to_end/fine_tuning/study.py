"""The setting of the study, its methods and its result file."""

from typing import NamedTuple

from benchmarks.support.results import Results

MODEL = "distilbert/distilgpt2"
HOSTS = 2
DEFAULT, LOW_RANK, LATE_UPDATES = WITH_RELAXC = (
    "relaxc run",
    "relaxc run --spec low_rank",
    "relaxc run --spec late_updates",
)
POWERSGD, ALONE, FP16_HOOK = RIVALS = ("DDP with the PowerSGD hook", "one host alone", "DDP with the fp16 hook")
"""The baselines besides DDP."""
DDP = "DDP"
METHODS = (*WITH_RELAXC, *RIVALS, DDP)
METHODS_BY_ROUND = (
    (DEFAULT, *RIVALS, LOW_RANK, LATE_UPDATES, DDP),
    (DEFAULT, *RIVALS),
    (DEFAULT, *RIVALS),
    (DEFAULT, DDP),
    (DEFAULT, DDP),
    (DEFAULT, DDP),
)
"""The default runs in all rounds, since each ratio is taken within a round."""
(RESULTS,) = Results.of_scripts(__file__, "results")


class Setting(NamedTuple):
    """The values that all methods share. The other values are the defaults of examples/fine_tune.py."""

    model: str
    mbit: int
    target: float
    """The held-out loss at which a run ends."""
    evaluate_from: int
    """The first step after which the loss is evaluated. No method has reached the target at this step."""
    most_steps: int
    global_batch: int
    """The sequences of a step, on all hosts together."""
    length: int
    """The tokens of a sequence."""
    held_out: int
    """The sequences of the evaluation."""


SETTING = Setting(MODEL, 120, target=3.77, evaluate_from=22, most_steps=40, global_batch=16, length=128, held_out=16)
"""The target is the loss of DDP after 24 steps, rounded up."""


def runs() -> list[tuple[str, int]]:
    """Return the method and the round of each run. The methods take turns, since the machine's speed drifts."""
    return [(method, number) for number, methods in enumerate(METHODS_BY_ROUND, 1) for method in methods]
