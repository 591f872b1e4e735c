"""The tables and the plot of runs with many workers."""

from statistics import mean

from matplotlib.figure import Figure

from benchmarks.support.plots import BASELINE
from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from relaxc.autotune.policy import TRIAL_STEPS
from relaxc.tools.hosts.hosts import Link

RANKS, PAIRINGS, LARGE_RUN, MEMBERS = Results.of_scripts(__file__, "ranks", "pairings", "large_run", "members")
COSTS = {"packets": "packets in a step", "bytes": "bytes in a step", "sockets": "sockets"}


def cost_of_a_rank(figure: Figure) -> None:
    methods = dict.fromkeys(row["method"] for row in RANKS.rows())
    for axes, (cost, title) in zip(figure.subplots(1, len(COSTS)), COSTS.items(), strict=True):
        for method, line in zip(methods, ("o-", "s-", "^--"), strict=True):
            workers, values = zip(*((row["workers"], row[cost]) for row in RANKS.rows(method=method)), strict=True)
            axes.loglog(workers, values, line, ms=4, label=method, color=BASELINE if method == "DDP" else None)
        axes.set(title=title, xlabel="workers")
        axes.set_xticks(workers, map(str, workers))
        axes.set_xticks([], minor=True)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(methods))


def fraction_of_ddp(row: Row) -> float:
    """Return the mean bytes of the steps after the trial, relative to the first step, in which no plan connects."""
    of_ddp, after_trial = row["bytes_of_steps"][0], row["plans"][-1]["first_step"] + 1 + TRIAL_STEPS
    return float(mean(row["bytes_of_steps"][after_trial:]) / of_ddp)


def large_runs() -> str:
    def cells(row: Row) -> list[str]:
        plan, link = row["plans"][-1], Link.parse(row["network"])
        return [
            f"{row['hosts']} x {row['per_host']}",
            str(link),
            f"`{plan['plan']}` from step {plan['first_step'] + 1}",
            f"{100 * fraction_of_ddp(row):.1f} %",
            "yes" if row["distinct_weights"] == 1 else "no",
            row["sockets"],
        ]

    header = ["hosts x ranks", "link", "the autotuner's plan", "bytes relative to DDP's", "equal weights", "sockets"]
    return table(header, map(cells, LARGE_RUN.rows()))


def _largest() -> Row:
    return max(LARGE_RUN.rows(), key=lambda row: row["hosts"] * row["per_host"])


def highlight() -> str:
    """Return the README's sentence on the largest run. Its links are relative to the README."""
    row = _largest()
    return (
        "The [largest run](docs/how-to/multi-host.md#many-workers) trains a tiny model to test the connections of "
        f"{row['hosts']} emulated hosts with {row['per_host']} ranks each "
        "([results](benchmarks/scale/large_run.jsonl))."
    )


def _steps_for_a_round(row: Row) -> str:
    return f"{row['steps'] / mean(row['pairings']):.1f}"


def swarm_losses() -> str:
    def cells(row: Row) -> list[object]:
        at_same_rate, *_ = losses = list(row["losses_of_ddp"].values())
        return [row["workers"], row["steps"], _steps_for_a_round(row), row["loss"], at_same_rate, min(losses)]

    header = [
        "workers",
        "steps",
        "steps per round",
        "loss of `swarm`",
        "DDP with the same rate",
        "DDP with its best rate",
    ]
    return table(header, map(cells, PAIRINGS.rows(spec="swarm")))


def members() -> str:
    def cells(row: Row) -> list[object]:
        start, kill, join = (row[phase] for phase in ("start", "kill", "join"))
        views = kill["view"] - start["view"], join["view"] - kill["view"]
        return [row["workers"], *views, f"{start['keys']}, {kill['keys']}, {join['keys']}"]

    header = ["workers", "views for a kill", "views for a join", "keys in the store: at first, after each change"]
    return table(header, map(cells, MEMBERS.rows()))


TEXTS = {text.__name__: text for text in (large_runs, highlight, swarm_losses, members)}
SOURCES = {
    "large_runs": [LARGE_RUN],
    "swarm_losses": [PAIRINGS],
    "members": [MEMBERS],
}
PLOTS = {"cost_of_a_rank": cost_of_a_rank}
