"""Shows the results of the demo: progress bars while it runs, then a table and a chart.

`relaxc simulate` uses the chart, too.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from types import TracebackType
from typing import Self

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TaskID, TextColumn
from rich.table import Table
from rich.text import Text

from relaxc.tools.demo.events import Began, Ended, Evaluated, Event, Preparing, Stepped
from relaxc.tools.hosts.hosts import Hosts
from relaxc.units import format_bytes, format_seconds

MARKS = "o+#*x@"
Point = tuple[float, float]


@dataclass(frozen=True)
class Series:
    """A line of a chart."""

    name: str
    points: Sequence[Point]
    """In order of x."""


@dataclass(frozen=True)
class Axes:
    """The range of a chart, and its size in characters."""

    left: float
    right: float
    bottom: float
    top: float
    width: int
    height: int

    def column(self, x: float) -> int:
        return round((x - self.left) / (self.right - self.left) * (self.width - 1))

    def row(self, y: float) -> int:
        """The row of `y`, counted from the top."""
        return round((self.top - y) / (self.top - self.bottom) * (self.height - 1))

    def x_at(self, column: int) -> float:
        return self.left + (self.right - self.left) * column / (self.width - 1)

    def y_at(self, row: int) -> float:
        return self.top - (self.top - self.bottom) * row / (self.height - 1)


def interpolate(points: Sequence[Point], x: float) -> float | None:
    """The value at `x` of the line through `points`. None outside of its ends."""
    for (x0, y0), (x1, y1) in pairwise(points):
        if x0 <= x <= x1:
            return y0 if x1 == x0 else y0 + (y1 - y0) * (x - x0) / (x1 - x0)
    return None


def axes(series: Sequence[Series], width: int, height: int) -> Axes:
    """The range from 0 to the largest x, and from the smallest to the largest y. It is never empty."""
    xs = [x for one in series for x, _ in one.points]
    ys = [y for one in series for _, y in one.points]
    bottom, top = min(ys), max(ys)
    return Axes(0.0, max(xs) or 1.0, bottom, top if top > bottom else bottom + 1.0, width, height)


def cells(series: Sequence[Series], frame: Axes) -> list[list[int | None]]:
    """The number of the series at each character. Later series are drawn over earlier ones."""
    grid: list[list[int | None]] = [[None] * frame.width for _ in range(frame.height)]
    for index, one in enumerate(series):
        for column in range(frame.width):
            y = interpolate(one.points, frame.x_at(column))
            if y is not None:
                grid[frame.row(y)][column] = index
        for x, y in one.points:
            grid[frame.row(y)][frame.column(x)] = index
    return grid


def x_labels(frame: Axes, count: int = 5) -> str:
    """The numbers below the x axis, each starting at its column."""
    decimals = 0 if frame.right - frame.left >= count else 2
    line = [" "] * (frame.width + 8)
    for column in (round(i * (frame.width - 1) / (count - 1)) for i in range(count)):
        text = f"{frame.x_at(column):.{decimals}f}"
        line[column : column + len(text)] = text
    return "".join(line).rstrip()


def _y_label(value: float) -> str:
    """Format a value in 7 characters, even the loss of a run that diverges."""
    return next(text for form in ("7.3f", "7.0f", "7.1e", "7.0e") if len(text := format(value, form)) == 7)


def draw(series: Sequence[Series], *, x: str, y: str, width: int = 64, height: int = 16) -> list[str]:
    """Draw a chart as lines of text. `x` and `y` are the titles of the axes."""
    frame = axes(series, width, height)
    lines = [y]
    for row, line in enumerate(cells(series, frame)):
        label = _y_label(frame.y_at(row)) if row % 3 == 0 or row == height - 1 else " " * 7
        lines.append(f"{label} │" + "".join(" " if i is None else MARKS[i % len(MARKS)] for i in line).rstrip())
    lines.append(" " * 8 + "└" + "─" * width)
    lines.append(" " * 9 + x_labels(frame))
    lines.append(" " * 9 + x.rjust(width))
    lines.append(" " * 9 + "   ".join(f"{MARKS[i % len(MARKS)]} {one.name}" for i, one in enumerate(series)))
    return lines


TITLES = {
    "ddp": "DDP, fp32",
    "fp16": "DDP, fp16 hook",
    "quickstart": "relaxc quickstart",
}


@dataclass
class Outcome:
    """The result of a run. `curve` has (seconds, held-out loss)."""

    name: str
    parameters: int = 0
    steps: int = 0
    seconds: float = 0.0
    loss: float = float("nan")
    curve: list[tuple[float, float]] = field(default_factory=list)
    ended: Ended | None = None

    @property
    def title(self) -> str:
        return TITLES.get(self.name, self.name)

    @property
    def held_out(self) -> float:
        return self.curve[-1][1] if self.curve else float("nan")


def record(outcomes: dict[str, Outcome], event: Event) -> None:
    """Add an event to the result of its run."""
    match event:
        case Began(run, parameters):
            outcomes[run] = Outcome(run, parameters)
        case Stepped(run, step, seconds, loss):
            outcomes[run].steps, outcomes[run].seconds, outcomes[run].loss = step, seconds, loss
        case Evaluated(run, _, seconds, loss):
            outcomes[run].curve.append((seconds, loss))
        case Ended(run):
            outcomes[run].ended = event
        case _:
            pass


def seconds_to(curve: Sequence[tuple[float, float]], loss: float) -> float | None:
    """The time at which a curve reaches `loss`, interpolated between two evaluations. None if it never does."""
    earlier: tuple[float, float] | None = None
    for seconds, value in curve:
        if value <= loss:
            if earlier is None or earlier[1] == value:
                return seconds
            part = (earlier[1] - loss) / (earlier[1] - value)
            return earlier[0] + part * (seconds - earlier[0])
        earlier = (seconds, value)
    return None


def target(outcomes: dict[str, Outcome]) -> float:
    """The loss that all runs are compared at: the last one of the first run."""
    return next(iter(outcomes.values())).held_out


def shares(outcomes: dict[str, Outcome]) -> dict[str, float | None]:
    """The time of each run to the target loss, as a part of the first run's time. None if it does not reach it."""
    loss = target(outcomes)
    times = {name: seconds_to(outcome.curve, loss) for name, outcome in outcomes.items()}
    first = next(iter(times.values()))
    return {name: None if seconds is None or not first else seconds / first for name, seconds in times.items()}


LEGEND = (
    "sent: bytes per worker and step, with all headers; predicted: the same without headers; step: median time; "
    "loss: on held-out text, at the end; to loss: seconds to the first run's final loss; share: of the first run's time"
)
CHART_FROM = 3.4
"""The chart starts at this loss. The first steps fall from a uniform guess to it, and would hide the rest."""


def chart(outcomes: dict[str, Outcome]) -> Text:
    """A chart of the held-out loss over time."""
    series = [Series(outcome.title, _shown(outcome)) for outcome in outcomes.values()]
    return Text("\n".join(draw(series, x="seconds of training", y="held-out loss, nats per character")))


def _shown(outcome: Outcome) -> list[tuple[float, float]]:
    low = [(seconds, loss) for seconds, loss in outcome.curve if loss <= CHART_FROM]
    return low or list(outcome.curve)


def table(outcomes: dict[str, Outcome]) -> Table:
    """A row for each run. LEGEND explains the columns."""
    result = Table(box=SIMPLE_HEAD, pad_edge=False)
    result.add_column("exchange", no_wrap=True)
    for name in ("sent", "predicted", "step", "loss", "to loss", "share"):
        result.add_column(name, justify="right", no_wrap=True)
    parts = shares(outcomes)
    for name, outcome in outcomes.items():
        result.add_row(*_row(outcome, seconds_to(outcome.curve, target(outcomes)), parts[name]))
    return result


def _row(outcome: Outcome, seconds: float | None, share: float | None) -> list[str]:
    ended = outcome.ended
    return [
        outcome.title,
        "" if ended is None else format_bytes(ended.bytes_sent),
        "" if ended is None else format_bytes(ended.predicted_bytes),
        "" if ended is None else format_seconds(ended.step_seconds),
        f"{outcome.held_out:.3f}",
        "never" if seconds is None else f"{seconds:.1f} s",
        "" if share is None else f"{share:.2f}",
    ]


def conclusion(outcomes: dict[str, Outcome], hosts: Hosts) -> str:
    """A sentence that compares the last run with the first one."""
    if hosts.link is None:
        return f"the workers have no emulated links, so this says nothing about speed ({hosts.reason})"
    *_, last = outcomes.values()
    share = shares(outcomes)[last.name]
    if share is None:
        return f"{last.title} did not reach DDP's held-out loss"
    return f"{last.title} reached DDP's held-out loss in {share:.2f} of its time at {hosts.link}"


def show(console: Console, outcomes: dict[str, Outcome], hosts: Hosts) -> None:
    console.print()
    console.print(chart(outcomes))
    console.print()
    console.print(table(outcomes))
    console.print(LEGEND, style="dim")
    console.print(conclusion(outcomes, hosts))


class Display:
    """Shows a progress bar for each run. As a context manager it restores the terminal at the end."""

    def __init__(self, console: Console, exchanges: Sequence[str], steps: int) -> None:
        self.progress = Progress(
            SpinnerColumn(),
            TextColumn("{task.description}"),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TextColumn("{task.fields[seconds]}"),
            TextColumn("{task.fields[held_out]}"),
            console=console,
        )
        self.tasks = {name: self._row(TITLES.get(name, name), steps) for name in exchanges}

    def _row(self, title: str, steps: int) -> TaskID:
        return self.progress.add_task(title, total=steps, start=False, seconds="", held_out="")

    def show(self, event: Event) -> None:
        match event:
            case Preparing(what):
                self.progress.console.print(what, style="dim")
            case Began(run):
                self.progress.start_task(self.tasks[run])
            case Stepped(run, step, seconds):
                task = self.tasks[run]
                total = max(step, self.progress.tasks[task].total or 0)
                self.progress.update(task, completed=step, total=total, seconds=f"{seconds:6.1f} s")
            case Evaluated(run, loss=loss):
                self.progress.update(self.tasks[run], held_out=f"held-out {loss:.3f}")
            case Ended(run):
                self.progress.stop_task(self.tasks[run])

    def __enter__(self) -> Self:
        self.progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.progress.stop()
