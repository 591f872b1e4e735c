"""The tables and plots of docs/studies/swarm-sgd.md."""

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.papers.swarm_sgd.study import (
    ALGORITHMS,
    ALONE,
    DATA,
    DDP,
    DOUBLED_RATES,
    GRAPH_WORKERS,
    GRAPHS,
    LEAST_SLEEP,
    RESULTS,
    SEARCHES,
    SECONDS,
    SNAPSHOT_SECONDS,
    STRAGGLER_ALGORITHMS,
    STRAGGLERS,
    TARGET,
    WORKERS,
    Run,
    on_graph,
    straggler_runs,
    time_to_target,
)
from benchmarks.support.plots import BASELINE, COLOURS, OTHER
from benchmarks.support.results import Row
from benchmarks.support.tables import table

COLOUR_OF = {**dict(zip(ALGORITHMS, COLOURS, strict=True)), DDP: BASELINE}


def result(run: Run) -> Row:
    return RESULTS.one(**asdict(run))


def seconds(run: Run) -> float:
    """Return the seconds that a run took to reach the target, or infinity if it did not."""
    return time_to_target(result(run)["losses"], SNAPSHOT_SECONDS)


def lowest_loss(run: Run) -> float:
    return min(result(run)["losses"])


def _outcome(run: Run) -> str:
    text = f"{seconds(run):.1f} s" if math.isfinite(seconds(run)) else f"not reached ({lowest_loss(run):.3f})"
    return text + (" (busy cores)" if result(run)["sleep"] < LEAST_SLEEP else "")


def _name(algorithm: str) -> str:
    return algorithm if algorithm == DDP else f"`{algorithm}`"


def by_workers(data: str) -> str:
    rows = [[_name(name), *(_outcome(Run(name, workers, data)) for workers in WORKERS)] for name in ALGORITHMS]
    return table([DATA[data], *(f"{workers} workers" for workers in WORKERS)], rows)


def alone() -> str:
    return f"One worker alone, with all the data: {_outcome(ALONE)}."


def stragglers() -> str:
    def cell(name: str, kind: str) -> str:
        times = [seconds(run) for run in straggler_runs(name, kind)]
        return f"{median(times):.0f} s ({min(times):.0f} to {max(times):.0f})"

    rows = ([case.label, *(cell(name, kind) for name in STRAGGLER_ALGORITHMS)] for kind, case in STRAGGLERS.items())
    return table([f"{GRAPH_WORKERS} workers", *map(_name, STRAGGLER_ALGORITHMS)], rows)


def graphs() -> str:
    rows = [
        [_name(name), graph, *(_outcome(on_graph(name, data, graph)) for data in DATA)]
        for name in GRAPHS
        for graph in GRAPHS[name]
    ]
    return table([f"{GRAPH_WORKERS} workers", "graph", *DATA.values()], rows)


def steps() -> str:
    def cell(name: str, workers: int) -> str:
        row = result(Run(name, workers, "equal"))
        exchanges = row.get("exchanges")
        return f"{1000 * row['step_seconds']:.0f} ms" + (f" ({1 / exchanges:.1f})" if exchanges else "")

    rows = [[_name(name), *(cell(name, workers) for workers in WORKERS)] for name in ALGORITHMS]
    return table(["time of a step", *(f"{workers} workers" for workers in WORKERS)], rows)


def own_losses() -> str:
    def cell(run: Run) -> str:
        return f"{result(run)['losses'][-1]:.2f} / {result(run)['own_loss']:.2f}"

    rows = [[_name(name), *(cell(Run(name, GRAPH_WORKERS, data)) for data in DATA)] for name in ALGORITHMS]
    return table([f"{GRAPH_WORKERS} workers: average / own weights", *DATA.values()], rows)


def rates() -> str:
    def cell(name: str, data: str) -> str:
        return ", ".join(str(SEARCHES.one(algorithm=name, workers=workers, data=data)["rate"]) for workers in WORKERS)

    names = dict.fromkeys(row["algorithm"] for row in SEARCHES.rows(workers=WORKERS[0]))
    header = [f"best rates for {', '.join(map(str, WORKERS))} workers", *DATA.values()]
    return table(header, ([_name(name), *(cell(name, data) for data in DATA)] for name in names))


def doubled_rates() -> str:
    outcomes = "; ".join(f"{_name(run.algorithm)}, {_outcome(run)}" for run in DOUBLED_RATES)
    return f"With twice this rate, {DOUBLED_RATES[0].workers} workers and IID data: {outcomes}."


def load() -> str:
    rows = RESULTS.rows()
    marked = sum(row["sleep"] < LEAST_SLEEP for row in rows)
    return (
        f"None of the {len(rows)} runs kept more than "
        f"{max(row['cores'] for row in rows):.1f} cores busy on average.\nIn {len(rows) - marked} runs the workers had "
        f"at least {100 * LEAST_SLEEP:.0f} % of the padded time left for sleep."
        + (f" In the other {marked} runs, busy cores may have slowed the exchanges." if marked else "")
    )


def _panels(figure: Figure) -> dict[str, Axes]:
    """Return a titled panel for IID data and one for non-IID data."""
    panels = dict(zip(DATA, figure.subplots(1, len(DATA), sharey=True), strict=True))
    for data, axes in panels.items():
        axes.set_title(DATA[data])
        axes.grid(axis="y")
    return panels


def _legend(figure: Figure) -> None:
    handles, labels = figure.axes[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(labels), columnspacing=1.2, handlelength=1.4)


def _bar(axes: Axes, x: float, run: Run) -> None:
    colour, width = COLOUR_OF[run.algorithm], 0.9 / (len(ALGORITHMS) + 1)
    if math.isfinite(seconds(run)):
        axes.bar(x, seconds(run), width, color=colour)
        return
    axes.bar(x, SECONDS, width, color=colour, alpha=0.25)
    axes.text(x + 0.01, SECONDS / 2, "not reached", rotation=90, ha="center", va="center", fontsize=8)


def plot_seconds(figure: Figure) -> None:
    for data, axes in _panels(figure).items():
        for place, name in enumerate(ALGORITHMS):
            axes.plot([], [], "s", color=COLOUR_OF[name], label=name)  # the entry of the legend
            for group, workers in enumerate(WORKERS):
                _bar(axes, group + (place - len(ALGORITHMS) // 2) / (len(ALGORITHMS) + 1), Run(name, workers, data))
        axes.set_xlim(-0.5, len(WORKERS) - 0.5)
        axes.set_xticks(range(len(WORKERS)), [f"{workers} workers" for workers in WORKERS])
    figure.axes[0].set_ylabel(f"seconds to a held-out loss of {TARGET}")
    _legend(figure)


def _plot_curves(figure: Figure, runs_of: Callable[[str], Mapping[str, Run]]) -> None:
    """Draw the loss over time. `runs_of` returns the runs for a key of DATA, by their labels."""
    for data, axes in _panels(figure).items():
        axes.axhline(TARGET, color=OTHER, linestyle="--", linewidth=1)
        for (label, run), colour in zip(runs_of(data).items(), COLOURS, strict=False):
            losses = result(run)["losses"]
            times = [SNAPSHOT_SECONDS * index for index in range(len(losses))]
            axes.plot(times, losses, label=label, color=COLOUR_OF.get(label, colour), linewidth=1.4)
        axes.set(xlabel="seconds", xlim=(0, SECONDS), ylim=(0.6, 2.4))
    figure.axes[0].set_ylabel("held-out loss")
    _legend(figure)


def plot_algorithms(figure: Figure) -> None:
    _plot_curves(figure, lambda data: {name: Run(name, GRAPH_WORKERS, data) for name in ALGORITHMS})


def plot_graphs(figure: Figure) -> None:
    _plot_curves(figure, lambda data: {graph: on_graph("swarm", data, graph) for graph in GRAPHS["swarm"]})


TEXTS = {
    "iid": partial(by_workers, "equal"),
    "non_iid": partial(by_workers, "divided"),
    **{text.__name__: text for text in (alone, stragglers, graphs, steps, own_losses, rates, doubled_rates, load)},
}
SOURCES = {
    **{name: [RESULTS] for name in ("iid", "non_iid", "stragglers", "graphs", "steps", "own_losses")},
    "rates": [SEARCHES],
}
PLOTS = {"swarm-seconds": plot_seconds, "swarm-curves": plot_algorithms, "swarm-graphs": plot_graphs}
