"""Turns the findings of one or two hosts into a Markdown page."""

from collections import Counter
from collections.abc import Iterator, Sequence

from benchmarks.end_to_end.fine_tuning.training import Step
from benchmarks.gpu.check.findings import Comparison, Findings, Outcome, Training, Verdict
from benchmarks.gpu.check.fine_tuning import DDP
from benchmarks.support.tables import table
from relaxc.base.units import format_bytes, format_seconds

MOCK_GPU = (
    "> [!WARNING]\n> **No real GPU ran.** This page is from the mock GPU, which computes on the "
    "CPU. The model is tiny, and the times and speeds say nothing about a card."
)
ABOUT_TIMES = (
    "The losses are on held-out text. The times include the steps before a switch and the set-up of a plan, but no "
    "evaluations. An evaluation follows each tenth step, and can hide the exchange of a plan with a delay. "
    "A longer run approaches the ratio of the median steps."
)
LONGEST_MESSAGE = 300


def page(hosts: Sequence[Findings], is_complete: bool) -> str:
    """Return the page. It shows the fine-tunings as the first host has recorded them, since it has rank 0."""
    outcomes = [
        (_with_host_number(outcome.part, rank, hosts), outcome)
        for rank, host in enumerate(hosts)
        for outcome in host.outcomes
    ]
    blocks = [
        *_head(hosts),
        *_parts(outcomes, is_complete),
        *(block for comparison in hosts[0].comparisons for block in _comparison(comparison)),
        *(block for rank, each in enumerate(hosts) for block in _host(each, rank, hosts)),
    ]
    return "\n\n".join(blocks) + "\n"


def _with_host_number(name: str, rank: int, hosts: Sequence[Findings]) -> str:
    return name if len(hosts) == 1 else f"{name} (host {rank + 1})"


def _head(hosts: Sequence[Findings]) -> Iterator[str]:
    if any(host.is_mock_gpu for host in hosts):
        yield "# relaxc without a real GPU: a rehearsal of the check"
        yield MOCK_GPU
    else:
        gpus = Counter(gpu for host in hosts if host.facts for gpu in host.facts.gpus)
        yield f"# relaxc on {' and '.join(f'{count} x {gpu}' for gpu, count in gpus.items()) or 'no GPU'}"


def _parts(outcomes: Sequence[tuple[str, Outcome]], is_complete: bool) -> Iterator[str]:
    counts = Counter(outcome.verdict for _, outcome in outcomes)
    summary = ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict)
    yield f"Parts: {summary}." + ("" if is_complete else " **The check has not run to its end.**")
    rows = [
        (
            name,
            "**failed**" if outcome.verdict is Verdict.FAILED else outcome.verdict,
            f"{outcome.seconds:.0f} s",
            " ".join(outcome.message.split())[:LONGEST_MESSAGE].replace("|", r"\|"),
        )
        for name, outcome in outcomes
    ]
    yield table(["part", "result", "time", "message"], rows)
    yield from (
        _folded(f"The end of the log of {name}", outcome.output) for name, outcome in outcomes if outcome.output
    )


def _comparison(comparison: Comparison) -> Iterator[str]:
    yield f"## Fine-tuning on {comparison.title}"
    yield " ".join(comparison.notes)
    if not (trainings := [each for each in comparison.trainings if len(_evaluations(each)) > 1]):
        return
    yield _totals(trainings)
    yield ABOUT_TIMES
    if plans := [row for each in trainings for row in _plans(each)]:
        yield table(["method", "plan", "steps", "predicted step", "median step", "waiting", "sent in a step"], plans)
    yield from (_folded(f"The log of {each.method}", "\n".join(each.log)) for each in trainings if each.log)


def _evaluations(training: Training) -> dict[int, Step]:
    return {step.number: step for step in training.steps if step.loss is not None}


def _seconds_until(number: int, training: Training) -> float:
    steps = _evaluations(training)
    return steps[number].seconds - steps[min(steps)].seconds


def _totals(trainings: Sequence[Training]) -> str:
    """Compare the runs at their last common evaluation, and list the end of each run. Speed-ups are over DDP."""
    common = min(max(_evaluations(each)) for each in trainings)
    ddp_seconds = next((_seconds_until(common, each) for each in trainings if each.method == DDP), None)
    rows = []
    for training in trainings:
        steps, seconds = _evaluations(training), _seconds_until(common, training)
        speed_up, last = "" if ddp_seconds is None else f"{ddp_seconds / seconds:.2f}", steps[max(steps)]
        at_common = [format_seconds(seconds), speed_up, _loss(steps[common].loss)]
        at_end = [last.number, format_seconds(_seconds_until(last.number, training)), _loss(last.loss)]
        rows.append([f"`{training.method}`", *at_common, *at_end, f"{last.peak_gigabytes:.2f} GB"])
    at_common = [f"time of {common} steps", "speed-up over DDP", f"loss at step {common}"]
    return table(["method", *at_common, "total steps", "total time", "last loss", "peak GPU memory"], rows)


def _loss(loss: float | None) -> str:
    return "" if loss is None else f"{loss:.4f}"


def _plans(training: Training) -> Iterator[list[str]]:
    for plan in training.summary.plans if training.summary else ():
        times = (plan.predicted_step_seconds, plan.step_seconds, plan.wait_seconds)
        yield [
            f"`{training.method}`",
            plan.plan,
            f"{plan.first_step + 1} to {plan.first_step + plan.steps}",
            *("" if seconds is None else format_seconds(seconds) for seconds in times),
            format_bytes(plan.bytes / plan.steps),
        ]


def _host(host: Findings, rank: int, hosts: Sequence[Findings]) -> Iterator[str]:
    if host.kernels:
        yield f"## {_with_host_number('Speed of the kernels', rank, hosts)}"
        rows = [
            (
                f"`{row['codec']}`",
                f"{row['kernel']}, in a default plan" if row["is_of_default_plan"] else row["kernel"],
                *(f"{row[name]:.3g}" for name in ("milliseconds", "speed", "bandwidth")),
            )
            for row in host.kernels
        ]
        yield table(
            ["codec", "kernel", "milliseconds", "speed relative to a copy", "bandwidth relative to a copy"], rows
        )
    if (facts := host.facts) is not None:
        yield f"## {_with_host_number('Versions', rank, hosts)}"
        gpus = [("GPUs", f"{count} x {gpu}") for gpu, count in Counter(facts.gpus).items()]
        yield table(["component", "version"], [*gpus, *facts.versions.items()])
        if facts.topology:
            yield _folded("The links between the GPUs", facts.topology)
    if host.doctor:
        yield _folded(_with_host_number("relaxc doctor", rank, hosts), host.doctor)


def _folded(summary: str, text: str) -> str:
    return f"<details><summary>{summary}</summary>\n\n````text\n{text.rstrip()}\n````\n\n</details>"
