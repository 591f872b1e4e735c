"""Turns held-out losses into efficiencies: the steps that DDP needs for the same loss, divided by the steps taken."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

from benchmarks.convergence.library.results import spec_of
from benchmarks.convergence.library.suite import comparisons, scale_of
from benchmarks.convergence.library.tasks import profile_of
from benchmarks.convergence.library.training import ACCUMULATION, ALONE, Outcome, Run
from relaxc.compiler.pipeline import manifest_of, read_spec
from relaxc.model.profile import parameters_of
from relaxc.plan.schedule.mean_bytes import ddp_bytes, mean_bytes
from relaxc.predict.efficiency import Measurement
from relaxc.predict.simulator.forecast import Forecast

Outcomes = Mapping[Run, Outcome]
CHANGES = ("rate_factor", "optimizer", "batch_factor")
"""The fields of `Run` that change the settings of a task."""


def steps_for(loss: float, scale: Sequence[tuple[int, float]]) -> float:
    """Return the steps in which DDP reaches a loss.

    `scale` has pairs of steps and losses, the shortest run first. The logarithm of the steps is interpolated linearly,
    and extrapolated beyond the shortest and the longest run.
    """
    intervals = list(pairwise(scale))
    (short, high), (long, low) = next((pair for pair in intervals if loss >= pair[1][1]), intervals[-1])
    return short * math.exp(math.log(long / short) * (high - loss) / (high - low))


def efficiency(run: Run, outcomes: Outcomes) -> float:
    """Return the efficiency of a run, which is at most 1, or 0 if it diverged.

    DDP with its best learning rate is the scale for other rates, too.
    """
    loss = outcomes[run].loss
    scale = sorted((each.steps, outcomes[each].loss) for each in scale_of(run))
    return 0.0 if loss is None else round(min(steps_for(loss, scale) / (run.steps * _passes(run)), 1.0), 2)


def _passes(run: Run) -> int:
    """Return the number of DDP's steps that a step of the run stands for."""
    return run.batch_factor if run.spec == ACCUMULATION else 1


def measured_comparisons(outcomes: Outcomes) -> list[Run]:
    return [run for run in comparisons() if all(each in outcomes for each in (run, *scale_of(run)))]


def fraction_of_bytes(run: Run, outcomes: Outcomes) -> float:
    """Return the bytes of a run after its warm-up as a fraction of DDP's, with three significant digits.

    They are counted in the plan, as `relaxc predict` does. Only an asynchronous spec needs the count of the run.
    """
    if run.spec == ALONE:
        return 0.0
    profile = profile_of(run.task)
    plan = manifest_of(read_spec(spec_of(run)), {}, "plan")
    counted = mean_bytes(Forecast(plan, profile, run.workers).schedule).size
    sent = outcomes[run].bytes_per_step if plan.has_asynchronous_exchanges else counted
    return float(f"{sent / _passes(run) / ddp_bytes(parameters_of(profile), run.workers):.3g}")


def measurements(outcomes: Outcomes) -> list[Measurement]:
    """Return the rows of this benchmark for specs/efficiency.json."""
    return [
        Measurement(
            run.spec,
            run.task,
            run.workers,
            "library",
            run.steps,
            efficiency(run, outcomes),
            changes={name: getattr(run, name) for name in CHANGES if getattr(run, name) != getattr(Run, name)},
            network=run.network,
            bytes=fraction_of_bytes(run, outcomes),
        )
        for run in measured_comparisons(outcomes)
    ]
