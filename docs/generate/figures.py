"""The figures of docs/images/diagrams/."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.support import plots
from docs.generate import family_figures, overlap_figure, watched_run

FOLDER = Path(__file__).resolve().parent.parent / "images" / "diagrams"


def draw_metrics(figure: Figure) -> None:
    """Draw the metrics of the recorded runs, with one plot for each metric."""
    figure.set_size_inches(8, 2.9)
    iterations = range(watched_run.INTERVAL, watched_run.ITERATIONS + 1, watched_run.INTERVAL)
    for axes, metric in zip(figure.subplots(1, len(watched_run.METRICS)), watched_run.METRICS, strict=True):
        for run in watched_run.RESULTS.rows():
            axes.plot(iterations, np.array(run[metric], float), marker="o", markersize=3.5, label=run["spec"])
        axes.set(title=metric, xlabel="iteration", xlim=(0, None))
        axes.update_datalim([(0, 0)])
        axes.autoscale(axis="y")
        axes.grid(axis="y")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=len(watched_run.SPECS))


FIGURES: dict[str, Callable[[Figure], None]] = {
    "overlap": overlap_figure.draw,
    "metrics": draw_metrics,
    **{family.slug: partial(family_figures.draw, example) for family, example in family_figures.EXAMPLES.items()},
}


def save_all() -> None:
    # The margin keeps the texts away from the edge of the white background, which shows on a dark page.
    with rc_context({"figure.constrained_layout.w_pad": 0.1, "figure.constrained_layout.h_pad": 0.06}):
        for name, draw in FIGURES.items():
            plots.save(draw, FOLDER / f"{name}.svg")
