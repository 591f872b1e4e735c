"""Finds the best setting of a peer for a network, and times a training with this setting.

The learning rate falls over a schedule of a fixed length, so each setting first needs a length that just reaches the
target. A training on loopback gives that length, and a short run on the network gives the time of a step. The setting
for which these steps take the least time is then timed in a whole training.
"""

import math
from functools import cache

from benchmarks.peers.launch import launch
from benchmarks.peers.settings import RESULTS, TASK, Setting
from benchmarks.quality.efficiency import steps_for
from benchmarks.quality.report import measured
from benchmarks.quality.results import saved
from benchmarks.quality.suite import scale_of
from benchmarks.quality.training import DDP as ALLREDUCE
from benchmarks.quality.training import STEPS, Run
from benchmarks.support.results import Row

MARGIN = 1.04
"""A schedule is longer than its estimate by this factor, because losses vary a little from run to run."""
TOO_LONG = 1.1
"""A schedule that is longer than needed by this factor is unfair to its setting, and the training is repeated."""
ATTEMPTS, MOST_STEPS, LEAST_WINDOW = 3, 6 * STEPS, 20


@cache
def losses_of_ddp() -> list[tuple[int, float]]:
    """Return pairs of the length of a schedule and the loss that DDP reaches with it, from the quality benchmark."""
    return sorted((run.steps, outcome.loss) for run, outcome in saved(scale_of(Run(ALLREDUCE, TASK))).items())


def target() -> float:
    """Return the held-out loss that all peers must reach."""
    return RESULTS.measure(lambda: {"loss": dict(losses_of_ddp())[STEPS], "steps": STEPS}, kind="target")["loss"]


def steps_needed(row: Row) -> float:
    """Estimate the schedule with which a setting reaches the target, from the `steps` and the `loss` of a training."""
    return min(MOST_STEPS, row["steps"] * STEPS / steps_for(row["loss"], losses_of_ddp()))


def train(setting: Setting, network: str, steps: int) -> Row:
    result = launch(setting, network, steps, target())
    del result["clock"], result["processor_per_step"]
    return {"steps": steps, **result}


def first_estimate(peer: str, setting: Setting) -> float:
    """Return the steps that a setting needs, by a training with the schedule of DDP."""
    if setting.like_ddp:
        return STEPS
    if setting.library in ("relaxc", "alone"):  # the quality benchmark has made this training
        return STEPS / measured(setting.name if setting.library == "relaxc" else "alone", task=TASK).efficiency
    row = RESULTS.measure(lambda: train(setting, "", STEPS), kind="loopback", peer=peer, setting=setting.name)
    return steps_needed(row)


def estimate_seconds(peer: str, setting: Setting, network: str) -> Row:
    """Time two windows of whole periods, after the warm-up and a first window, and extrapolate to the target."""
    period, needed = setting.options.get("period", 1), round(first_estimate(peer, setting))
    window = period * math.ceil(LEAST_WINDOW / period)
    skipped = setting.options.get("warm_up", 0) + window
    clock = launch(setting, network, skipped + 2 * window, target=0)["clock"]
    step = (clock[-1] - clock[skipped - 1]) / (2 * window)
    return {
        "steps": needed,
        "step": round(step, 4),
        "seconds": round(clock[skipped - 1] + (needed - skipped) * step, 1),
    }


def best_setting(peer: str, settings: list[Setting], network: str) -> Setting:
    def seconds(setting: Setting) -> float:
        key = {"kind": "estimate", "peer": peer, "setting": setting.name, "network": network}
        return RESULTS.measure(lambda: estimate_seconds(peer, setting, network), **key)["seconds"]

    return min(settings, key=seconds) if len(settings) > 1 else settings[0]


def time_to_target(peer: str, setting: Setting, network: str) -> None:
    """Time a whole training, and correct the schedule if it was too short or clearly too long."""

    def attempt() -> Row:
        earlier = [] if setting.like_ddp and number == 0 else RESULTS.rows(kind="timed", setting=setting.name)
        needed = steps_needed(earlier[-1]) if earlier else first_estimate(peer, setting)
        return train(setting, network, round(MARGIN * needed))

    for number in range(ATTEMPTS):
        row = RESULTS.measure(attempt, kind="timed", peer=peer, setting=setting.name, network=network, attempt=number)
        if row["seconds"] and (number or row["steps"] <= TOO_LONG * steps_needed(row)):
            return
