"""Finds the best setting and learning rate of each library, and its time to a loss.

The same code measures and reports: a `Study` asks a function for each loss that it needs. `measured_loss` in steps.py
trains if the loss is missing, and `saved_loss` only reads.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import mean

from benchmarks.peers.settings import (
    ALONE,
    DEFAULT,
    LOSSES,
    NAMED,
    RUNS,
    SEEDS,
    TIMES,
    WITHOUT_SPEC,
    Network,
    Setting,
    libraries_on,
    with_spec,
)
from benchmarks.quality.efficiency import steps_for
from benchmarks.quality.training import DDP, STEPS, Run
from benchmarks.support.results import Row

THIRD_RATE_RATIO = 1.1
"""If the step counts at 1 and 2 times the learning rate differ by more than this ratio, a third rate is tried."""
DDP_RUN_LENGTHS = (STEPS // 4, STEPS // 2, STEPS)
Loss = Callable[[Setting, Run], float | None]


def key_of(run: Run) -> Row:
    """Return the fields that identify a training in the result file."""
    return {name: getattr(run, name) for name in ("spec", "workers", "batch_factor", "steps", "rate_factor", "seed")}


def saved_loss(_setting: Setting, run: Run) -> float | None:
    """Return the held-out loss of a training, or None if it diverged. Raises LookupError if none is saved."""
    return LOSSES.one(**key_of(run))["loss"]


def step_time(setting: Setting, network: Network, run: int) -> float:
    """Return the mean seconds of a batch: its computation, plus its share of the time spent waiting for an exchange."""
    row = TIMES.one(network=network.key, method=setting.timed.name, number=run)
    if setting.period == 1 and not setting.hidden:
        return row["step"]
    computing = TIMES.one(network=network.key, method=ALONE, number=run)["step"]
    return computing + max(0.0, row["step"] - (1 + setting.hidden) * computing) / setting.period


@dataclass(frozen=True)
class Result:
    """The result of a setting. `steps` has the step count of each seed, and `step` the step time of each run."""

    setting: Setting
    rate_factor: float
    steps: list[float]
    step: list[float]

    @property
    def seconds(self) -> float:
        return mean(self.steps) * mean(self.step)


class Study:
    """The results on one network."""

    def __init__(self, network: Network, loss: Loss = saved_loss) -> None:
        self.network, self._loss, self._known = network, loss, dict[Run, float | None]()
        cluster = network.cluster
        # A host that averages its gradients is one worker with a larger batch. DDP then needs twice the rate.
        self._ddp = Run(
            DDP, workers=cluster.hosts, batch_factor=cluster.per_host, rate_factor=min(cluster.per_host, 2.0)
        )

    def loss(self, setting: Setting, run: Run) -> float | None:
        if run not in self._known:
            self._known[run] = self._loss(setting, run)
        return self._known[run]

    def steps(self, setting: Setting, rate_factor: float, seed: int) -> float:
        """Return the number of batches that a setting needs for DDP's loss after STEPS batches with the same seed."""
        ddp = replace(self._ddp, seed=seed)
        lengths = sorted({*DDP_RUN_LENGTHS, max(STEPS, setting.steps)})
        scale = [(steps, self.loss(with_spec(DDP), replace(ddp, steps=steps))) for steps in lengths]
        run = replace(ddp, spec=setting.trained.name, steps=setting.steps, rate_factor=rate_factor)
        loss = self.loss(setting, replace(run, batch_factor=run.batch_factor * setting.accumulation))
        return math.inf if loss is None else STEPS * setting.steps * setting.accumulation / steps_for(loss, scale)

    def steps_of_seeds(self, setting: Setting, rate_factor: float, seeds: tuple[int, ...] = SEEDS) -> list[float]:
        """Return the batches for each seed. No setting counts as better than DDP."""
        return [max(STEPS, self.steps(setting, rate_factor, seed)) for seed in seeds]

    def best_rate(self, setting: Setting) -> float:
        """Return the factor of the learning rate with which the first seed needs the fewest steps."""
        once, twice = (self.steps(setting, factor, SEEDS[0]) for factor in (1.0, 2.0))
        further = [4.0] if once > THIRD_RATE_RATIO * twice else [0.5] if twice > THIRD_RATE_RATIO * once else []
        return min([1.0, 2.0, *further], key=lambda factor: self.steps(setting, factor, SEEDS[0]))

    def result(self, setting: Setting, seeds: tuple[int, ...] = SEEDS) -> Result:
        """Return the result of a setting at its best learning rate. relaxc leaves the script's rate, which is DDP's."""
        step = [step_time(setting, self.network, run) for run in RUNS]
        if setting.trained is None:
            return Result(setting, self._ddp.rate_factor, [STEPS] * len(seeds), step)
        factor = self._ddp.rate_factor if setting.timed.library == "relaxc" else self.best_rate(setting)
        return Result(setting, factor, self.steps_of_seeds(setting, factor, seeds), step)

    def tried(self, peer: str) -> list[Result]:
        """Return the result of each setting of a library with the first seed."""
        return [self.result(setting, SEEDS[:1]) for setting in libraries_on(self.network)[peer]]

    def choices(self) -> list[Row]:
        """Return the runs of relaxc without a spec."""
        return [TIMES.one(network=self.network.key, method=DEFAULT, number=run) for run in RUNS]

    def default_result(self) -> Result:
        """Return the result without a spec. If the runs chose different plans, the higher step count is used."""
        results = [self.result(replace(with_spec(row["chosen"]), timed=WITHOUT_SPEC)) for row in self.choices()]
        return max(results, key=lambda result: result.seconds)

    def results(self) -> dict[str, Result]:
        """Return the result of each library with its best setting and all seeds."""
        best = {peer: min(self.tried(peer), key=lambda result: result.seconds) for peer in libraries_on(self.network)}
        of_relaxc = {DEFAULT: self.default_result(), NAMED: self.result(with_spec(self.network.spec))}
        return of_relaxc | {peer: self.result(result.setting) for peer, result in best.items()}

    def computing(self) -> float:
        """Return the seconds that DDP's steps would take without any exchange."""
        return STEPS * mean(TIMES.one(network=self.network.key, method=ALONE, number=run)["step"] for run in RUNS)
