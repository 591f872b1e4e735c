"""Tunes each library on the tuning task, and finds its time to a loss on the test task.

The same code measures and reports. With `trains=True`, a `Study` trains each run that isn't saved.
"""

import math
import random
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean

from benchmarks.convergence.efficiency import ddp_runs, steps_for
from benchmarks.convergence.rates import with_best_rate
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import TASKS, Task
from benchmarks.convergence.training import Run
from benchmarks.end_to_end.baselines import replicas
from benchmarks.end_to_end.baselines.settings import (
    LIBRARY_RESULTS,
    LOW_RANK_SPEC,
    NETWORKS,
    POWERSGD_RESULTS,
    QUANTIZED_FRACTION,
    RANKS,
    RELAXC_RESULTS,
    SEEDS,
    STEPS,
    TEST_TASK,
    TIMES,
    TUNING_TASK,
    WIDE_TASK,
    Library,
    Network,
    Setting,
)


@dataclass(frozen=True)
class Result:
    """A setting or a spec, with the step count of each seed and the seconds of a step."""

    setting: Setting | str
    counts: tuple[float, ...]
    step: float

    @property
    def steps(self) -> float:
        """The mean step count, but at least DDP's step count."""
        return max(STEPS, fmean(self.counts))

    @property
    def seconds(self) -> float:
        return self.steps * self.step


def timed_name(setting: Setting) -> str:
    """Return the name of a setting's method among the saved step times."""
    return f"{setting.library}, rank {setting.rank}" if setting.rank else setting.library


def timed_step(network: Network, method: str, micro_batches: int = 1) -> float:
    """Return the saved seconds of a step."""
    return TIMES.one(network=network.key, method=method, micro_batches=micro_batches)["step"]


def step_time(network: Network, setting: Setting) -> float:
    """Return the mean seconds of a batch: its computation, and its part of the wait for an exchange.

    A library is timed with an exchange in each step. A delayed exchange is assumed to overlap perfectly.
    """
    computing = timed_step(network, "alone")
    exchange = timed_step(network, timed_name(setting)) - computing
    exchange *= QUANTIZED_FRACTION.get(setting.library, 1)
    return computing + max(0.0, exchange - setting.fragments * setting.delay * computing) / setting.period


def normalized_count(loss: float, task: Task, seed: int, saved: SavedRuns) -> float:
    """Convert a method's final loss into a step count, normalized so that DDP needs STEPS steps."""
    scale = [(run.task.steps, saved.loss(run)) for run in ddp_runs(task, seed)]
    efficiency = steps_for(loss, scale) / task.steps
    return STEPS / efficiency if efficiency else math.inf


class Study:
    """The trainings of the study. With `trains=False`, a missing run is an error."""

    def __init__(self, trains: bool) -> None:
        self._trains, self._relaxc_runs = trains, SavedRuns(RELAXC_RESULTS.path, math.inf if trains else 0)
        self._counts: dict[tuple[Task, Setting | str, int], float] = {}
        self._trials: dict[Library, list[Setting]] = {}
        self._convergence_runs = SavedRuns(minutes=0)

    @cached_property
    def tuning_task(self) -> Task:
        return with_best_rate(self._relaxc_runs, replace(TASKS[TUNING_TASK], steps=STEPS))

    @cached_property
    def test_task(self) -> Task:
        return with_best_rate(self._relaxc_runs, replace(TASKS[TEST_TASK], steps=STEPS))

    def loss(self, task: Task, setting: Setting | str, seed: int) -> float:
        """Return the held-out loss of a setting or a spec, which is infinite if the training diverged."""
        if isinstance(setting, str):
            return self._relaxc_runs.loss(Run(task, setting, seed))
        key = {"task": task.name, "steps": task.steps, "rate": task.rate, "setting": setting.changes(), "seed": seed}
        if self._trains:
            LIBRARY_RESULTS.measure(lambda: {"loss": replicas.train(Run(task, seed=seed), setting)}, **key)
        return LIBRARY_RESULTS.one(**key)["loss"] or math.inf

    def count(self, task: Task, setting: Setting | str, seed: int = SEEDS[0]) -> float:
        """Return the batches that each worker needs for DDP's last loss with the same seed."""
        key = task, setting, seed
        if key not in self._counts:
            self._counts[key] = normalized_count(self.loss(*key), task, seed, self._relaxc_runs)
        return self._counts[key]

    def trials(self, library: Library) -> list[Setting]:
        """Return the settings that the tuning tries. The networks take turns, and each trial counts for all of them.

        A trial is a random untried neighbour of a tried setting. Of the settings that still have such a neighbour, the
        fastest setting on the current network is used. Saved trials count as tried, so new step times don't start a new
        search.
        """
        if library not in self._trials:
            self._trials[library] = list(
                dict.fromkeys([*library.first, *library.trials_for_8_bits, *_saved_trials(library)])
            )
        tried = self._trials[library]
        while len(tried) < library.trials + len(library.trials_for_8_bits):
            network = NETWORKS[len(tried) % len(NETWORKS)]
            untried = (
                [each for each in library.neighbours(best) if each not in tried]
                for best in self._ranked(tried, network)
            )
            tried.append(random.Random(len(tried)).choice(next(filter(None, untried))))
        return tried

    def _ranked(self, settings: list[Setting], network: Network) -> list[Setting]:
        return sorted(settings, key=lambda each: self.count(self.tuning_task, each) * step_time(network, each))

    def of_library(self, library: Library, network: Network) -> Result:
        """Return the result of the fastest trial on the test task.

        A tuned learning rate may not suit another task. So the library may keep DDP's rate, if the first seed does
        better with it.
        """
        tuned = self._ranked(self.trials(library), network)[0]
        setting = min(tuned, replace(tuned, rate=1.0), key=lambda each: self.count(self.test_task, each))
        return Result(setting, self.counts_of_seeds(setting), step_time(network, setting))

    def of_spec(self, spec: str, network: Network, micro_batches: int = 1) -> Result:
        """Return the result of relaxc, which keeps DDP's learning rate as an unchanged script does."""
        return Result(spec, self.counts_of_seeds(spec), timed_step(network, spec, micro_batches))

    def of_powersgd(self, network: Network) -> Result:
        """Return the result of PowerSGD with the rank that is fastest on this network."""
        settings = (Setting("powersgd", rank=rank) for rank in RANKS)
        results = (Result(each, (self.wide_model_count(each),), step_time(network, each)) for each in settings)
        return min(results, key=lambda result: result.seconds)

    def of_low_rank(self, network: Network) -> Result:
        return Result(LOW_RANK_SPEC, (self.wide_model_count(LOW_RANK_SPEC),), timed_step(network, LOW_RANK_SPEC))

    def wide_model_count(self, setting: Setting | str, task_name: str = WIDE_TASK) -> float:
        """Return the step count of PowerSGD or of a spec, from its saved run of one of WIDE_TASKS."""
        task = TASKS[task_name]
        if isinstance(setting, str):
            loss = self._convergence_runs.loss(Run(task, setting))
        else:
            loss = POWERSGD_RESULTS.one(task=task.name, rank=setting.rank)["loss"]
        return normalized_count(loss, task, SEEDS[0], self._convergence_runs)

    def counts_of_seeds(self, setting: Setting | str) -> tuple[float, ...]:
        return tuple(self.count(self.test_task, setting, seed) for seed in SEEDS)


def _saved_trials(library: Library) -> list[Setting]:
    settings = (Setting(**row["setting"]) for row in LIBRARY_RESULTS.rows(task=TUNING_TASK))
    return [setting for setting in settings if setting.library == library.first[0].library]
