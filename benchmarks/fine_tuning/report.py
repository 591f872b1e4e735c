"""The tables and the plot of docs/studies/fine-tuning.md."""

from collections.abc import Iterator
from itertools import pairwise
from statistics import mean

from matplotlib.figure import Figure

from benchmarks.fine_tuning.study import (
    DDP,
    DEFAULT,
    ESTIMATE,
    MBIT,
    METHODS,
    RESULTS,
    STEPS,
    default_switch,
    target_loss,
)
from benchmarks.peers.settings import NETWORKS, with_spec
from benchmarks.peers.study import Study
from benchmarks.quality.trainer import STEPS as STEPS_OF_THE_GPT
from benchmarks.support import plots
from benchmarks.support.results import Row
from benchmarks.support.tables import table
from benchmarks.support.targets import Target


def runs() -> list[Row]:
    return [RESULTS.one(method=method) for method in METHODS]


def step_at_target(row: Row) -> int:
    """Return the first evaluated step whose held-out loss is at most DDP's final loss."""
    for step, loss in row["losses"]:
        if loss <= target_loss():
            return step
    raise LookupError(f"{row['method']} has not reached DDP's loss; raise MOST_STEPS in study.py, and measure it again")


def increments(row: Row, total: str) -> dict[int, float]:
    """Return how much the running total `row[total]` grew in each step. Step 1 includes the set-up and is left out."""
    return {step: after - before for step, (before, after) in enumerate(pairwise(row[total][1:]), start=2)}


def name(row: Row) -> str:
    return DDP if row["method"] == DDP else f"`{row['method']}`"


def last_switch(row: Row) -> int:
    """Return the number of steps before a run's last switch, or 0 for DDP."""
    return row["plans"][-1][0] if "plans" in row else 0


def last_loss(row: Row) -> float:
    """Return the held-out loss at the script's last step."""
    return dict(row["losses"])[STEPS]


def comparison() -> str:
    def cells(row: Row) -> list[str]:
        step = step_at_target(row)
        plan = ", ".join(f"`{spec}` from step {steps + 1}" for steps, spec in row.get("plans", ()))
        at_the_end = f"{row['seconds'][STEPS]:,.0f}", f"{last_loss(row):.3f}", f"{row['megabytes'][STEPS]:,.0f}"
        return [name(row), plan, *at_the_end, str(step), f"{row['seconds'][step]:,.0f}", f"{row['peak_gigabytes']:.1f}"]

    header = ["method", "plans", f"seconds for {STEPS} steps", f"loss at step {STEPS}", "MB sent"]
    return table([*header, "steps to the target", "seconds to the target", "peak memory, GB"], map(cells, runs()))


def seconds_of_undisturbed_ddp() -> float:
    """Return DDP's seconds to the target if each step after the first had been as fast as its fastest step."""
    row = RESULTS.one(method=DDP)
    return row["seconds"][1] + (step_at_target(row) - 1) * min(increments(row, "seconds").values())


def seconds_to_target(row: Row) -> float:
    return row["seconds"][step_at_target(row)]


def speed_up(row: Row) -> float:
    """Return DDP's time to the target divided by the time of a run, with a correction in favour of DDP."""
    return seconds_of_undisturbed_ddp() / seconds_to_target(row)


def later_increments(row: Row, total: str) -> list[float]:
    """Return how much `row[total]` grew in each step after step 1, or for relaxc after its last switch."""
    return [value for step, value in increments(row, total).items() if step > last_switch(row) + 1]


def estimated_steps() -> float:
    """Return DDP's step count, divided by the efficiency of the default's plan for the tiny GPT."""
    study, setting = Study(NETWORKS["1G"]), with_spec(default_switch()[1])
    return STEPS * mean(study.steps_of_seeds(setting, 1.0)) / STEPS_OF_THE_GPT


def estimated_seconds() -> float:
    """Return the default's estimated seconds to the target. The steps before the switch get DDP's step time."""
    first, emulated = default_switch()[0], RESULTS.one(method=ESTIMATE)
    return first * emulated["step_of_ddp"] + (estimated_steps() - first) * emulated["step"]


def estimate() -> str:
    (ddp, real), emulated = runs(), RESULTS.one(method=ESTIMATE)
    of_ddp, step, real_step = emulated["step_of_ddp"], emulated["step"], mean(later_increments(real, "seconds"))
    figures = {
        "steps of `relaxc run` to the target": (estimated_steps(), step_at_target(real)),
        f"seconds of a step with `{default_switch()[1]}`": (step, real_step),
        "**seconds of `relaxc run` to the target**": (estimated_seconds(), seconds_to_target(real)),
        "seconds of DDP's fastest step": (of_ddp, min(later_increments(ddp, "seconds"))),
    }
    rows = ([name, f"{a:.3g}", f"{b:.3g}", f"{100 * (a / b - 1):+.0f} %"] for name, (a, b) in figures.items())
    return table(["figure", "estimate", "by the clock", "error"], rows)


def targets() -> Iterator[Target]:
    error = 100 * abs(estimated_seconds() / seconds_to_target(RESULTS.one(method=DEFAULT)) - 1)
    yield Target("fine-tuning: error of the estimate from step count and step time, in %", 15, error, at_most=True)


def example() -> str:
    """Return the sentences of the README."""
    ddp, default = (f"{row['seconds'][STEPS]:,.0f} s" for row in runs())
    losses = [f"{last_loss(row):.2f}" for row in runs()]
    return (
        f"For example, a Trainer script [fine-tunes distilgpt2](docs/studies/fine-tuning.md) for {STEPS} steps on two "
        f"emulated hosts at {MBIT} Mbit/s. With DDP it takes {ddp}, and ends with a held-out loss of {losses[0]}. "
        f"Under `relaxc run` it takes {default} (loss {losses[1]}). These are wall-clock times, and include the "
        "steps before the switch."
    )


def summary() -> str:
    ddp, default = runs()
    return (
        f"DDP lowers the held-out loss from {ddp['losses'][0][1]:.3f} to {target_loss():.3f} in {STEPS} steps. Under "
        f"`relaxc run`, the same script reaches this target **{speed_up(default):.1f} times as fast**. This "
        "speed-up includes [a correction](#how-the-time-is-counted) in favour of DDP."
    )


def times() -> str:
    def cells(row: Row) -> list[str]:
        start, first, *_ = row["seconds"]
        later = later_increments(row, "seconds")
        return [name(row), *(f"{time:.1f}" for time in (start, first - start, min(later), mean(later), max(later)))]

    header = ["seconds", "before the first step", "first step", "fastest later step", "mean", "slowest"]
    return table(header, map(cells, runs()))


def correction() -> str:
    return (
        "The steps vary a little. The speed-up at the top of the page assumes that each later step of DDP is as fast "
        f"as its fastest step, which gives {seconds_of_undisturbed_ddp():,.0f} s to the target."
    )


def curves(figure: Figure) -> None:
    by_steps, by_seconds = figure.subplots(1, 2, sharey=True)
    for row, colour in zip(runs(), (plots.BASELINE, *plots.COLOURS), strict=False):
        steps, losses = zip(*row["losses"], strict=True)
        style = {"color": colour, "marker": "o", "markersize": 3, "label": row["method"]}
        by_steps.plot(steps, losses, **style)
        by_seconds.plot([row["seconds"][step] for step in steps], losses, **style)
    for axes in (by_steps, by_seconds):
        axes.axhline(target_loss(), color=plots.PEER, linestyle="--", linewidth=1, zorder=0, label="DDP's final loss")
        axes.set_xlim(left=0)
        axes.grid(axis="y")
    by_steps.set(title="Loss against steps", xlabel="steps", ylabel="held-out loss, nats per token")
    by_seconds.set(title="Loss against time, at 100 Mbit/s", xlabel="seconds of training")
    by_seconds.legend()


TEXTS = {
    "example": example,
    "summary": summary,
    "comparison": comparison,
    "times": times,
    "correction": correction,
    "estimate": estimate,
}
PLOTS = {"fine-tuning": curves}
