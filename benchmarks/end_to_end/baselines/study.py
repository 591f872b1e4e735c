"""Tunes each library on the tuning task, and finds its time to a loss on the test tasks.

The same code measures and reports. With `trains=True`, a `Study` trains each run that isn't saved.
"""

import math
import random
from dataclasses import dataclass, replace
from functools import cached_property, partial
from statistics import median

from benchmarks.convergence.efficiency import ddp_runs, steps_for
from benchmarks.convergence.rates import with_best_rate
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import TASKS, Task
from benchmarks.convergence.training import Run
from benchmarks.end_to_end.baselines import replicas
from benchmarks.end_to_end.baselines.settings import (
    FAST_TASK,
    LIBRARY_RESULTS,
    LOW_RANK_SPEC,
    NETWORKS,
    POWERSGD_RESULTS,
    QUANTIZED_FRACTION,
    RANKS,
    RELAXC_RESULTS,
    SEEDS,
    SLOWEST,
    STAND_INS,
    STEPS,
    TIMES,
    TRIALS,
    TUNING_TASK,
    WIDE_TASK,
    Library,
    Network,
    Setting,
)
from benchmarks.end_to_end.baselines.tasks import TEST_TASKS


@dataclass(frozen=True)
class Result:
    """A setting or a spec, with the step count of each test task or seed, and the seconds of a step."""

    setting: Setting | str
    counts: tuple[float, ...]
    step: float

    @property
    def steps(self) -> float:
        """The median step count, but at least DDP's step count."""
        return max(STEPS, median(self.counts))

    @property
    def seconds(self) -> float:
        return self.steps * self.step

    @property
    def seconds_of_each(self) -> list[float]:
        """The time to the loss with each of the step counts."""
        return [max(STEPS, count) * self.step for count in self.counts]


def timed_name(setting: Setting) -> str:
    """Return the name of a setting's method among the saved step times."""
    return f"{setting.library}, rank {setting.rank}" if setting.rank else setting.library


def timed_step(network: Network, method: str, micro_batches: int = 1) -> float:
    """Return the saved seconds of a step."""
    method = STAND_INS.get(method, method) if network == SLOWEST else method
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
    def fast_task(self) -> Task:
        return with_best_rate(self._relaxc_runs, replace(TASKS[FAST_TASK], steps=STEPS))

    @cached_property
    def test_tasks(self) -> list[Task]:
        return [with_best_rate(self._relaxc_runs, task) for task in TEST_TASKS]

    def cases(self, network: Network) -> list[tuple[Task, int]]:
        """Return the task and the seed of each step count on a network."""
        if network.is_slow:
            return [(task, SEEDS[0]) for task in self.test_tasks]
        return [(self.fast_task, seed) for seed in SEEDS]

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
        """Return the settings that the tuning tries. Each trial counts for all networks.

        The faster networks take turns in the first TRIALS, and the others are for the slowest network.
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
            is_last = len(tried) >= TRIALS + len(library.trials_for_8_bits)
            network = SLOWEST if is_last else NETWORKS[len(tried) % (len(NETWORKS) - 1)]
            untried = (
                [each for each in library.neighbours(best) if each not in tried]
                for best in self._ranked(tried, network)
            )
            tried.append(random.Random(len(tried)).choice(next(filter(None, untried))))
        return tried

    def _ranked(self, settings: list[Setting], network: Network) -> list[Setting]:
        return sorted(settings, key=lambda each: self.count(self.tuning_task, each) * step_time(network, each))

    def tuned(self, library: Library, network: Network) -> Setting:
        """Return the fastest trial."""
        return self._ranked(self.trials(library), network)[0]

    def for_task(self, tuned: Setting, task: Task) -> Setting:
        """Return a tuned setting, but with DDP's learning rate if the task's first seed does better with that."""
        return min(tuned, replace(tuned, rate=1.0), key=partial(self.count, task))

    def of_library(self, library: Library, network: Network) -> Result:
        """Return the result of the fastest trial on the test tasks. It names the tuned rate if any task uses that."""
        tuned, cases = self.tuned(library, network), self.cases(network)
        used = {task: self.for_task(tuned, task) for task, _ in cases}
        counts = tuple(self.count(task, used[task], seed) for task, seed in cases)
        return Result(tuned if tuned in used.values() else replace(tuned, rate=1.0), counts, step_time(network, tuned))

    def of_spec(self, spec: str, network: Network, micro_batches: int = 1) -> Result:
        """Return the result of relaxc, which keeps DDP's learning rate as an unchanged script does."""
        counts = (self.count(task, spec, seed) for task, seed in self.cases(network))
        return Result(spec, tuple(counts), timed_step(network, spec, micro_batches))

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


def _saved_trials(library: Library) -> list[Setting]:
    settings = (Setting(**row["setting"]) for row in LIBRARY_RESULTS.rows(task=TUNING_TASK))
    return [setting for setting in settings if setting.library == library.first[0].library]
