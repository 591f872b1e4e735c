"""The texts, the chart and the targets of docs/studies/peers.md."""

from collections.abc import Iterator
from functools import cache
from statistics import mean

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.peers.settings import DDP, DEFAULT, NAMED, NETWORKS, RUNS, SEEDS, Network, libraries_on
from benchmarks.peers.study import Result, Study
from benchmarks.support import plots
from benchmarks.support.tables import table
from benchmarks.support.targets import Target

NEAR_COMPUTING, FROM_MBIT = 1.2, 1000
"""On links of at least FROM_MBIT, relaxc should take at most NEAR_COMPUTING times as long as the computation alone."""
TOLERANCE_PERCENT = 5
"""The per cent by which two measurements of a step time may differ."""
LONGEST_BAR = 4


@cache
def study(network: Network) -> Study:
    return Study(network)


@cache
def results(network: Network) -> dict[str, Result]:
    return study(network).results()


def relative(result: Result, network: Network) -> float:
    """Return a time to a loss as a multiple of the time that DDP would need without any exchange."""
    return result.seconds / study(network).computing()


def ratios(network: Network) -> dict[str, float]:
    return {peer: relative(result, network) for peer, result in results(network).items()}


def rival(network: Network) -> str:
    """Return the fastest library other than relaxc."""
    return min(libraries_on(network), key=ratios(network).get)


def format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 10 else f"{ratio:.0f}"


def times() -> str:
    """Return the time of each library on each network, with the lowest in bold."""
    columns = [ratios(network) for network in NETWORKS.values()]

    def cell(peer: str, column: dict[str, float]) -> str:
        return (
            f"**{format_ratio(column[peer])}**" if column[peer] == min(column.values()) else format_ratio(column[peer])
        )

    header = ["time to a loss, relative to computing alone", *(network.name for network in NETWORKS.values())]
    return table(header, ([peer, *(cell(peer, column) for column in columns)] for peer in columns[0]))


def verdicts() -> str:
    def line(network: Network) -> str:
        other = rival(network)
        best = results(network)[other]
        default, named = results(network)[DEFAULT], results(network)[NAMED]
        return (
            f"- **{network.name}:** the best other library is {other} ({best.setting.name}). `relaxc run` chooses "
            f"{default.setting.name}, and takes {default.seconds / best.seconds:.2f} times as long. With "
            f"`--spec {network.spec}`, relaxc takes {named.seconds / best.seconds:.2f} times as long."
        )

    return "\n".join(map(line, NETWORKS.values()))


def difference(result: Result) -> float:
    """Return by how many per cent the measurements of a step time differ."""
    return 100 * (max(result.step) / min(result.step) - 1)


def details() -> str:
    def line(network: Network, peer: str, result: Result) -> list[object]:
        steps = ", ".join(f"{each:.0f}" for each in result.steps)
        step = ", ".join(f"{each:.3g}" for each in result.step)
        time = format_ratio(relative(result, network))
        return [network.name, peer, result.setting.name, f"{result.rate_factor:g}", steps, step, time]

    header = ["network", "library", "setting", "learning rate, relative to the base", f"steps with {len(SEEDS)} seeds"]
    rows = (line(network, *each) for network in NETWORKS.values() for each in results(network).items())
    return table([*header, f"seconds of a step in {len(RUNS)} runs", "time"], rows)


def settings() -> str:
    """Return the figures by which the setting of each library was chosen."""

    def line(network: Network, peer: str, result: Result) -> list[object]:
        figures = f"{result.steps[0]:.0f}", f"{mean(result.step):.3g}", format_ratio(relative(result, network))
        return [network.name, peer, result.setting.name, *figures]

    several = [
        (each, peer) for each in NETWORKS.values() for peer, tried in libraries_on(each).items() if len(tried) > 1
    ]
    rows = (line(network, peer, result) for network, peer in several for result in study(network).tried(peer))
    return table(["network", "library", "setting", "steps with the first seed", "seconds of a step", "time"], rows)


def first_steps() -> str:
    """Return a table of the time that relaxc loses before its last switch."""

    def line(network: Network) -> list[object]:
        runs = study(network).choices()
        plans = ", ".join(dict.fromkeys(f"`{row['chosen']}`" for row in runs))
        return [network.name, plans, ", ".join(f"{row['added']:.0f}" for row in runs)]

    return table(["network", "plan", "seconds that the earlier steps add"], map(line, NETWORKS.values()))


def time_to_loss(figure: Figure) -> None:
    figure.set_size_inches(9.6, 3.5)
    for axes, network in zip(figure.subplots(1, len(NETWORKS), sharey=True), NETWORKS.values(), strict=True):
        draw_bars(axes, network)
    label = (
        "time to a loss, as a multiple of computing alone (dashed line). Shorter is better. A pointed bar is truncated."
    )
    figure.supxlabel(label, fontsize=9.5)


def draw_bars(axes: Axes, network: Network) -> None:
    values = ratios(network)
    for row, (peer, value) in enumerate(values.items()):
        colour = plots.RELAXC if peer in (DEFAULT, NAMED) else plots.BASELINE if peer == DDP else plots.PEER
        end = min(value, LONGEST_BAR)
        tip = end + (0.2 if value > LONGEST_BAR else 0)
        axes.fill([0, end, tip, end, 0], [row + each for each in (-0.34, -0.34, 0, 0.34, 0.34)], color=colour, lw=0)
        weight = "bold" if value == min(values.values()) else "normal"
        axes.text(tip + 0.1, row, format_ratio(value), va="center", fontweight=weight)
    axes.axvline(1, color="black", linestyle="--", linewidth=0.7)
    axes.set_yticks(range(len(values)), list(values))
    axes.set(title=network.name, xlim=(0, 1.3 * LONGEST_BAR), xticks=[], ylim=(len(values) - 0.4, -0.6))
    axes.spines["bottom"].set_visible(False)
    axes.tick_params(left=False)


def targets() -> Iterator[Target]:
    for network in NETWORKS.values():
        name, own = f"GPT-2 at {network.name}, `--spec {network.spec}`", ratios(network)[NAMED]
        of_rival, largest = own / ratios(network)[rival(network)], max(map(difference, results(network).values()))
        yield Target(f"{name}: time to a loss relative to the best other library", 1, of_rival, at_most=True)
        if network.cluster.mbit >= FROM_MBIT:
            yield Target(f"{name}: time to a loss relative to computing alone", NEAR_COMPUTING, own, at_most=True)
        yield Target(
            f"{name}: largest difference between two runs of a step, in %", TOLERANCE_PERCENT, largest, at_most=True
        )


TEXTS = {"times": times, "verdicts": verdicts, "details": details, "settings": settings, "first_steps": first_steps}
PLOTS = {"time_to_loss": time_to_loss}
