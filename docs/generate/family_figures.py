"""A figure for each family: who exchanges, how the weights move, and when a worker computes and sends.

The interpreter computes the weights and the predictor the times, so the figures show what the specs do.
"""

from dataclasses import dataclass
from itertools import combinations, pairwise

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MultipleLocator

from benchmarks.support.plots import BASELINE, COLOURS, RELAXC
from docs.generate.timelines import NETWORK_LANES, WORKERS, draw_box, draw_lanes, joined, predicted
from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Program
from relaxc.compiler.reference.async_schedule import FixedDelay
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter
from relaxc.predict.families import Family

NETWORK, SECONDS = "200Mbps, 2ms", 2.0
STEPS, ELEMENTS, RATE, NOISE = 24, 32, 0.1, 0.7
ASYNC_DELAY = 4
"""The steps that an asynchronous exchange takes in the plot of the weights, about as many as in the timeline."""
EVERYONE = tuple(combinations(range(WORKERS), 2))
CORNERS = np.array([(0, 1), (1, 1), (1, 0), (0, 0)])
THICK, THIN = 4.0, 1.0
"""The widths of links with 32 bits and with 4 bits for each element."""


@dataclass(frozen=True)
class Example:
    """A spec of a family. `links` are the pairs that exchange in one round, and `later` the pairs of other rounds."""

    spec: str
    caption: str
    width: float = THICK
    links: tuple[tuple[int, int], ...] = EVERYONE
    later: tuple[tuple[int, int], ...] = ()

    @property
    def program(self) -> Program:
        return pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(self.spec), {})).program


EXAMPLES = {
    Family.EXACT: Example("relax gradients", "gradients, 32 bits,\nin every step"),
    Family.COMPRESSED: Example("relax gradients { compress = 4bit }", "gradients, 4 bits,\nin every step", THIN),
    Family.DELAYED: Example(
        "relax gradients { compress = 4bit, delay = 1, compensate = none }",
        "gradients, 4 bits,\nused one step later", THIN,
    ),
    Family.LOCAL_STEPS: Example("relax with local_sgd { period = 8 }", "weights, 32 bits,\nin every 8th step"),
    Family.DILOCO: Example(
        "relax updates { every = 8, compress = 4bit }", "progress, 4 bits,\nin every 8th step", THIN
    ),
    Family.GOSSIP: Example(
        "relax with dpsgd { topology = shift_one }", "weights, 32 bits, with\none neighbour in turn",
        links=((0, 2), (1, 3)), later=((0, 3), (1, 2)),
    ),
    Family.ASYNCHRONOUS: Example(
        "relax with swarm", "weights, 32 bits, with\nany worker that is ready", links=((0, 1),), later=EVERYONE
    ),
}  # fmt: skip


def draw(example: Example, figure: Figure) -> None:
    figure.set_size_inches(8, 3.6)
    top, bottom = figure.subfigures(2, height_ratios=(3, 2))
    workers, weights = top.subplots(1, 2, width_ratios=(1, 3))
    _draw_workers(workers, example)
    _draw_weights(weights, trajectories(example))
    _draw_timeline(bottom.subplots(), example)


def _draw_workers(axes: Axes, example: Example) -> None:
    for pair in example.later:
        axes.plot(*CORNERS[list(pair)].T, color="#a9b0ba", linewidth=THIN, linestyle=":")
    for pair in example.links:
        axes.plot(*CORNERS[list(pair)].T, color=BASELINE, linewidth=example.width)
    axes.scatter(*CORNERS.T, s=420, color=COLOURS[:WORKERS], edgecolor="white", linewidth=2, zorder=3)
    for rank, corner in enumerate(CORNERS):
        axes.text(*corner, str(rank), ha="center", va="center_baseline", color="white", weight="bold")
    axes.text(0.5, -0.28, example.caption, ha="center", va="top")
    axes.set(xlim=(-0.6, 1.6), ylim=(-0.35, 1.2), title="Who exchanges what")
    axes.set_axis_off()


class _PlainSgd:
    """The optimizer of the interpreter. No example reads a state or a setting of the optimizer."""

    def step(self, _worker: int, _parameter: Parameter, weight: np.ndarray, grad: np.ndarray) -> np.ndarray:
        return weight - RATE * grad


def trajectories(example: Example) -> np.ndarray:
    """Return the values of one weight, with shape (steps, workers), while noisy SGD moves it from 1 towards 0."""
    interpreter = Interpreter(
        example.program, [Parameter(0, "weight", (ELEMENTS,), "f32")], WORKERS, weights=[np.ones(ELEMENTS)],
        optimizer=_PlainSgd(), arrivals=FixedDelay(ASYNC_DELAY),
    )  # fmt: skip
    history = [np.ones(WORKERS)]
    for noise in np.random.default_rng(1).normal(0, NOISE, (STEPS, WORKERS, ELEMENTS)):
        interpreter.iterate([[weight + own] for (weight,), own in zip(interpreter.weights, noise, strict=True)])
        history.append([weight[0] for (weight,) in interpreter.weights])
    return np.array(history)


def _draw_weights(axes: Axes, weights: np.ndarray) -> None:
    if np.ptp(weights, axis=1).any():
        axes.plot(weights, linewidth=1.5)
    else:
        axes.plot(weights[:, 0], color=BASELINE, label="equal on all four workers")
        axes.legend(loc="upper right")
    axes.set(xlim=(0, STEPS), ylim=(-0.15, 1.05), yticks=(0, 0.5, 1), xlabel="step")
    axes.set_title("One weight on each worker", loc="left")
    axes.xaxis.set_major_locator(MultipleLocator(4))


def finished_steps(example: Example) -> int:
    """Return the number of steps that a worker finishes within the time of the figure."""
    return sum(end <= SECONDS for end in predicted(example.spec, NETWORK, STEPS)[1][1:])


def _draw_timeline(axes: Axes, example: Example) -> None:
    spans, starts = predicted(example.spec, NETWORK, STEPS)
    draw_lanes(axes, ("computes", "sends"), SECONDS)
    for number, (first, last) in enumerate(pairwise(starts), start=1):
        own = [span for span in spans if span.lane == "compute" and first <= span.start < last]
        visible = [(start, end) for start, end in joined(own, SECONDS / 200) if end - start > SECONDS / 400]
        for part, (start, end) in enumerate(visible):
            draw_box(axes, 0, start, end, BASELINE, str(number) if not part and end <= SECONDS else "")
    for start, end in joined((span for span in spans if span.lane in NETWORK_LANES), SECONDS / 500):
        draw_box(axes, 1, start, end, RELAXC)
    axes.set_title(f"One worker finishes {finished_steps(example)} steps in {SECONDS:g} seconds", loc="left")
    axes.set_xlabel("seconds")
