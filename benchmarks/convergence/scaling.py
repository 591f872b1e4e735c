"""Trains a GPT of three sizes with 20 tokens for each parameter, to show how efficiencies change with the size.

It can be stopped at any time, and continues with the run that it has not finished. It starts with the smallest model.
"""

from dataclasses import dataclass, replace
from itertools import product

from benchmarks.convergence.command import parser_of, runs_within
from benchmarks.convergence.efficiency import SHORTER, efficiency
from benchmarks.convergence.problems.problem import WORKERS
from benchmarks.convergence.problems.text import Characters
from benchmarks.convergence.rates import with_best_rate
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import PRETRAINING, Task
from benchmarks.convergence.training import Run
from benchmarks.support.models import CONTEXT

TOKENS_PER_PARAMETER = 20
SPECS = ("four_bits", "late_updates")
DILOCO_PERIOD = 30


@dataclass(frozen=True)
class Size:
    """A size of the model.

    Attributes:
        batch: The sequences of one worker in a step. Larger models get larger batches, as is usual.
        finalists: This many settings of DiLoCo are tried: the best ones of the next smaller size.
    """

    width: int
    batch: int
    finalists: int

    @property
    def parameters(self) -> int:
        return sum(p.numel() for p in Characters(self.batch, self.width).model().parameters())


@dataclass(frozen=True)
class Diloco:
    """The settings of DiLoCo that are tuned. `inner` multiplies DDP's learning rate."""

    rate: float
    momentum: float
    inner: float

    @property
    def spec(self) -> str:
        return f"relax with diloco {{ period = {DILOCO_PERIOD}, rate = {self.rate}, momentum = {self.momentum} }}"

    def run(self, task: Task) -> Run:
        return Run(replace(task, rate=task.rate * self.inner), self.spec)


GRID = [Diloco(*values) for values in product((0.6, 1.0), (0.5, 0.7, 0.9), (0.5, 1.0))]
SIZES = (Size(48, 8, len(GRID)), Size(96, 16, 4), Size(192, 32, 1))


@dataclass(frozen=True)
class Point:
    """The efficiencies at one size, by the name of the plan, and the best settings of DiLoCo."""

    parameters: int
    task: Task
    efficiencies: dict[str, float]
    diloco: Diloco


def study(saved: SavedRuns, sizes: tuple[Size, ...] = SIZES) -> list[Point]:
    """Return a point for each size. Missing runs are trained."""
    points, settings, rate = [], GRID, 0.008
    for size in sizes:
        task = _tuned_task(saved, size, rate)
        values = {name: efficiency(saved, task, name, 1).value for name in SPECS}
        settings = sorted(settings[: size.finalists], key=lambda diloco: saved.loss(diloco.run(task)))
        best, rate = settings[0], task.rate
        values["tuned DiLoCo"] = efficiency(saved, task, best.spec, 1, best.inner).value
        points.append(Point(size.parameters, task, values, best))
    return points


def _tuned_task(saved: SavedRuns, size: Size, first_rate: float) -> Task:
    """Return the task of a size. To save time, its rate is the best one for DDP's shortest run."""
    steps = TOKENS_PER_PARAMETER * size.parameters // (WORKERS * size.batch * CONTEXT)
    problem = Characters(size.batch, size.width)
    shortest = Task(f"gpt_{size.width}", "", problem, PRETRAINING, steps // max(SHORTER), first_rate)
    return replace(with_best_rate(saved, shortest), steps=steps)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--sizes", type=int, default=len(SIZES), help="train only this many of the sizes")
    arguments = parser.parse_args()
    with runs_within(arguments.minutes) as saved:
        for point in study(saved, SIZES[: arguments.sizes]):
            print(f"{point.parameters} parameters: {point.efficiencies}, {point.diloco}")


if __name__ == "__main__":
    main()
