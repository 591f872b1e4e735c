"""Turns held-out losses into efficiencies: the steps that DDP needs for the same loss, divided by the steps taken."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

from benchmarks.quality.suite import SUGGESTED, comparisons, scales
from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import DDP, Outcome, Run

Outcomes = Mapping[Run, Outcome]


def steps_for(loss: float, scale: Sequence[tuple[int, float]]) -> float:
    """Return the steps in which DDP reaches a loss.

    `scale` has pairs of steps and losses, the shortest run first. The logarithm of the steps is interpolated linearly,
    and extrapolated beyond the shortest and the longest run.
    """
    intervals = list(pairwise(scale))
    (short, high), (long, low) = next((pair for pair in intervals if loss >= pair[1][1]), intervals[-1])
    return short * math.exp(math.log(long / short) * (high - loss) / (high - low))


def efficiency(run: Run, outcomes: Outcomes) -> float:
    """Return the efficiency of a run, or 0 if it diverged. DDP with equal data is the scale for divided data, too."""
    loss = outcomes[run].loss
    same = [each for each in scales() if (each.task, each.workers) == (run.task, run.workers)]
    scale = sorted((each.steps, outcomes[each].loss) for each in same)
    return 0.0 if loss is None else round(steps_for(loss, scale) / run.steps, 2)


def share_of_bytes(run: Run, outcomes: Outcomes) -> float:
    """Return the bytes of a run as a share of DDP's, with three significant digits."""
    share = outcomes[run].bytes_per_step / outcomes[Run(DDP, run.task, workers=run.workers)].bytes_per_step
    return float(f"{share:.3g}")


def table(outcomes: Outcomes) -> dict[str, object]:
    """Return the content of specs/efficiency.json."""
    measurements = [
        {
            **{name: getattr(run, name) for name in ("spec", "task", "steps", "workers", "data", "network")},
            "loss": outcomes[run].loss,
            "efficiency": efficiency(run, outcomes),
            "bytes": share_of_bytes(run, outcomes),
        }
        for run in comparisons()
        if run in outcomes
    ]
    descriptions = {name: task.description for name, task in TASKS.items()}
    return {"tasks": descriptions, "suggested": list(SUGGESTED), "measurements": measurements}
