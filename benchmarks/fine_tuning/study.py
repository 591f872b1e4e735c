"""The settings of the study, and its result file. The other settings are the defaults of examples/fine_tune.py."""

from pathlib import Path

from benchmarks.support.results import Results

MODEL = "distilbert/distilgpt2"
MBIT = 100
HOSTS = 2
DDP, DEFAULT = METHODS = "DDP", "relaxc run"
"""DDP comes first, because its final held-out loss is the target of relaxc."""
ESTIMATE = "estimate"
"""The name of the result row that has the step times of DDP and of the plan of DEFAULT on the emulated accelerator."""
STEPS = 36
MOST_STEPS = 120
"""A run that hasn't reached the target after `STEPS` steps goes on until it does, or until this step."""
RESULTS = Results(Path(__file__).with_name("results.jsonl"))


def target_loss() -> float:
    """Return the final held-out loss of DDP."""
    return RESULTS.one(method=DDP)["losses"][-1][1]


def default_switch() -> tuple[int, str]:
    """Return the steps before the default's only switch, and its plan."""
    ((steps, plan),) = RESULTS.one(method=DEFAULT)["plans"]
    return steps, plan
