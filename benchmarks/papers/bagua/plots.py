"""The plots of docs/studies/bagua.md."""

from collections.abc import Sequence

import numpy as np
from matplotlib.colors import LogNorm
from matplotlib.figure import Figure

from benchmarks.papers.bagua import figures, settings
from benchmarks.papers.bagua.settings import ALGORITHMS, ASYNCHRONOUS, DDP, MODELS, NETWORKS, Network
from benchmarks.support.plots import BASELINE, COLOURS

STYLES = {DDP: {"color": BASELINE, "marker": "x", "linestyle": "--", "zorder": 3}} | {
    algorithm: {"color": colour, "marker": marker, "linestyle": ":" if algorithm == ASYNCHRONOUS else "-"}
    for algorithm, colour, marker in zip(ALGORITHMS, COLOURS, "osD^v.", strict=False)
}


def over_bandwidth(figure: Figure) -> None:
    networks = settings.OVER_BANDWIDTH
    _step_times(figure, networks, [network.megabits for network in networks], "bandwidth (Mbit/s)")
    for axes in figure.axes:
        axes.invert_xaxis()


def over_latency(figure: Figure) -> None:
    networks = settings.OVER_LATENCY
    _step_times(figure, networks, [network.milliseconds for network in networks], "latency (ms)", scale="linear")


def _step_times(
    figure: Figure, networks: Sequence[Network], positions: Sequence[float], label: str, scale: str = "log"
) -> None:
    for axes, model in zip(figure.subplots(1, len(MODELS), sharey=True), MODELS, strict=True):
        for algorithm, style in STYLES.items():
            times = [figures.step_time(model, network, algorithm) for network in networks]
            axes.plot(positions, times, label=algorithm, markersize=4.5, **style)
        axes.set(title=model, xlabel=label, xscale=scale)
        axes.set_xticks(positions, [f"{position:g}" for position in positions])
        axes.minorticks_off()
        axes.grid(axis="y")
    figure.axes[0].set(ylabel="time of a step (ms)", ylim=(0, None))
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside right center")


def speedups(figure: Figure) -> None:
    figure.set_size_inches(8, 3.6)
    for axes, model in zip(figure.subplots(1, len(MODELS), sharey=True), MODELS, strict=True):
        values = np.array([[figures.speedup(model, network, name) for name in ALGORITHMS] for network in NETWORKS])
        axes.pcolormesh(values.clip(0.1), cmap="RdBu", norm=LogNorm(1 / 8, 8), edgecolors="white")
        for (row, column), value in np.ndenumerate(values):
            wins = ALGORITHMS[column] in figures.winners(model, NETWORKS[row])
            box = {"boxstyle": "round,pad=0.2", "facecolor": "white", "linewidth": 0.8} if wins else None
            weight, colour = "bold" if wins else None, "black" if wins or 1 / 3 < value < 3 else "white"
            text = f"{value:.1f}"
            axes.text(column + 0.5, row + 0.5, text, ha="center", va="center", weight=weight, color=colour, bbox=box)
        axes.set_xticks(np.arange(len(ALGORITHMS)) + 0.5, ALGORITHMS, rotation=45, ha="right", rotation_mode="anchor")
        axes.set_yticks(np.arange(len(NETWORKS)) + 0.5, map(str, NETWORKS))
        axes.set(title=model, ylim=(len(NETWORKS), 0), frame_on=False)
        axes.tick_params(length=0)
    figure.suptitle("Speed to a held-out loss, as a multiple of DDP's speed", size=10)


def ablation(figure: Figure) -> None:
    figure.set_size_inches(8, 2.4)
    names = list(settings.VARIANTS)
    colours = [COLOURS[0] if variant.codec == "8bit" else COLOURS[1] for variant in settings.VARIANTS.values()]
    for axes, model in zip(figure.subplots(1, len(MODELS), sharex=True, sharey=True), MODELS, strict=True):
        bars = axes.barh(names, [figures.variant_time(model, name) for name in names], color=colours)
        axes.bar_label(bars, padding=2)
        axes.axvline(1000 * settings.COMPUTATION, color="white", linewidth=1, linestyle=":")
        axes.set(title=model, xlabel="time of a step (ms)", xmargin=0.2)
    figure.axes[0].invert_yaxis()
