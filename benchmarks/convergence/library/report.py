"""The tables and the plot of the library benchmark.

The efficiencies are read from specs/efficiency.json, which export.py computes from results.jsonl. Some
functions import the list of runs themselves, because it needs torch.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.support import plots
from benchmarks.support.results import Results
from benchmarks.support.tables import table
from benchmarks.support.targets import Target
from relaxc.compiler.pipeline import read_spec, to_spec
from relaxc.predict.efficiency import ALONE, DDP, Measurement, Table, shipped

RESULTS = Results(Path(__file__).with_name("results.jsonl"))
USUAL = {"task": "gpt", "steps": 1000, "workers": 4, "data": "equal"}
USUAL |= {"seed": 0, "rate_factor": 1, "optimizer": "", "batch_factor": 1}
TASK_COLUMNS = {"GPT": {}, "GPT-2": {"task": "gpt2"}, "CNN": {"task": "cnn"}}
MANY_WORKERS = {"workers": 16, "rate_factor": 2}
CONDITIONS = {
    "seed 1": {"seed": 1},
    "seed 2": {"seed": 2},
    "twice the rate": {"rate_factor": 2},
    "Muon": {"optimizer": "muon"},
    "SGD": {"optimizer": "sgd"},
    "8 times the batch": {"batch_factor": 8, "steps": 250, "rate_factor": 4},
    "non-IID data": {"data": "divided"},
    "16 workers": MANY_WORKERS,
}
"""The changes to the task `gpt`."""
UPDATES = "relax updates"


def measured(spec: str, of: Table | None = None, **condition: object) -> Measurement | None:
    """Return the measurement of a spec under the USUAL condition with these changes. `of` is another table."""
    wanted, rows = (USUAL | condition).items(), (of or shipped()).of(spec)
    return next((m for m in rows if all(getattr(m, name) == value for name, value in wanted)), None)


def efficiency(spec: str, **condition: object) -> str:
    measurement = measured(spec, **condition)
    return f"{measurement.efficiency:.2f}" if measurement else ""


def percent(spec: str, **condition: object) -> str:
    """Return the bytes of a spec as a fraction of the bytes of DDP."""
    return f"{100 * measured(spec, **condition).bytes:.3g} %"


def baselines() -> str:
    accumulating = "".join(
        f" DDP that accumulates {m.batch_factor} batches sends {100 * m.bytes:.0f} % of the bytes, and has "
        f"an efficiency of {m.efficiency:.2f}."
        for m in shipped().of("accumulation")
    )
    return f"For comparison, on another small task:{accumulating}"


def under(columns: dict[str, dict[str, object]], specs: Sequence[str]) -> str:
    """Return a table of efficiencies. A column without a measurement is left out."""
    shown = {name: each for name, each in columns.items() if any(efficiency(spec, **each) for spec in specs)}
    rows = [
        [
            "one worker alone" if spec == ALONE else f"`{spec}`",
            percent(spec),
            *(efficiency(spec, **condition) for condition in shown.values()),
        ]
        for spec in specs
    ]
    return table(["spec", "bytes", *shown], rows)


def suggested() -> str:
    from benchmarks.convergence.library.suite import SUGGESTED

    specs = [*SUGGESTED, ALONE]
    return f"{under(TASK_COLUMNS, specs)}\n\nThe GPT under other conditions:\n\n{under(CONDITIONS, specs)}"


def statements() -> str:
    from benchmarks.convergence.library.suite import STATEMENTS

    return under(TASK_COLUMNS, STATEMENTS)


def progress() -> str:
    from benchmarks.convergence.library.suite import comparisons

    done, planned = len(shipped().measurements), len(comparisons())
    note = f" Only {done} of {planned} planned runs are measured."
    return note if done < planned else ""


def library_measurements() -> dict[str, Measurement]:
    from benchmarks.convergence.library import suite

    return {name: measured(run.spec, optimizer=run.optimizer) for name, run in suite.library().items()}


def library() -> str:
    from benchmarks.convergence.library import export, suite

    runs = suite.library()
    rows = [
        (
            f"[`{name}`](../../../specs/{name}.relax)",
            percent(m.spec, optimizer=m.optimizer),
            f"{m.efficiency:.2f}",
            export.settings_of(name, runs[name]),
        )
        for name, m in sorted(library_measurements().items(), key=lambda pair: -pair[1].efficiency)
    ]
    return table(["spec", "bytes", "efficiency", "settings"], rows)


def scale() -> str:
    header = ["task", "workers", "optimizer", "batch_factor", "rate_factor", "seed", "steps", "loss"]
    return table(header, sorted([row[name] for name in header] for row in RESULTS.rows(spec=DDP, data="equal")))


def efficiency_of_run(name: str) -> float | None:
    """Return the efficiency of a run of suite.py that specs/efficiency.json doesn't list, if it has been measured."""
    from benchmarks.convergence.library import efficiency, results, suite

    run = getattr(suite, name)
    outcomes = results.saved([*suite.scale_of(run), run])
    return efficiency.efficiency(run, outcomes) if run in outcomes else None


def clauses() -> str:
    """Return the table of bare clauses: the statement of each line, and the efficiency if it has been measured."""
    from benchmarks.convergence.library import results, suite
    from benchmarks.convergence.library.efficiency import efficiency as efficiency_in

    runs = {line: suite.Run(line) for line in suite.clause_lines(suite.MEASURED_CODEC)}
    outcomes = results.saved([*suite.scale_of(suite.Run(DDP)), *runs.values()])
    figures = {line: f"{efficiency_in(run, outcomes):.2f}" for line, run in runs.items() if run in outcomes}
    rows = [
        (f"`{line}`", f"`{to_spec(read_spec(line), {}).uses[0].title}`", figures.get(line, ""))
        for codec in ("8bit", "4bit", "none")
        for line in suite.clause_lines(codec)
    ]
    return table(["clauses", "stand for", "efficiency"], [("one worker alone", "", efficiency(ALONE)), *rows])


def hosts() -> str:
    if (value := efficiency_of_run("ON_HOSTS")) is None:
        return "This has not been measured yet."
    return f"On 2 hosts with 8 processes each, the efficiency of `late_updates` on `gpt` is {value:.2f}."


def rates() -> str:
    def line(task: str) -> list[str]:
        twice = efficiency("late_updates", task=task, rate_factor=2)
        if task == "gpt2" and (value := efficiency_of_run("TOO_FAST")) is not None:
            twice = f"{value:.2f}"
        return [f"`{task}`", efficiency("late_updates", task=task), efficiency(DDP, task=task, rate_factor=2), twice]

    header = ["task", "`late_updates` at the task's rate", "DDP at twice the rate", "`late_updates` at twice the rate"]
    return table(header, map(line, shipped().tasks))


def examples(methods: dict[str, str]) -> str:
    """Return a table of specs, each with its method, its bytes and its efficiency on the GPT."""
    rows = [(f"`{spec}`", method, percent(spec), efficiency(spec)) for spec, method in methods.items()]
    return table(["spec", "method", "bytes", "efficiency"], rows)


def outer_momentum() -> str:
    return (
        f"With the period and the outer momentum of its paper, `diloco` has {efficiency('diloco')} in 1,000 steps, "
        f"where one worker alone has {efficiency(ALONE)}, and {efficiency('diloco', steps=4000)} in 4,000 steps.\n"
        f"`{UPDATES}` has shorter rounds and a lower momentum that rises with the rounds. It has "
        f"{efficiency(UPDATES)} in 1,000 steps."
    )


FAMILIES = {
    "fewer_bits": {
        "bytegrad": "gradients in 8 bits",
        "four_bits": "gradients in 4 bits",
        "double_squeeze": "gradients in 1 bit",
        "late_signs": "updates in 1 bit",
    },
    "later_results": {
        "delayed_sgd": "the gradient of the iteration before",
        "relax gradients { delay = 1 }": "the same, computed at predicted weights",
    },
    "fewer_rounds": {
        "late_updates": "a parameter is sent in every 2nd iteration",
        "late_signs": "in every 4th iteration",
        "local_sgd": "in every 8th iteration",
        UPDATES: "in every 16th iteration",
        "late_rounds": "in every 16th iteration, and applied 8 iterations later",
    },
    "fewer_peers": {
        "dpsgd": "weights are mixed on a ring",
        "choco": "the same with 1 bit",
        "one_peer_exponential": "another peer in each iteration",
    },
    "no_waiting": {"swarm": "pairs average their weights", "async_average": "all workers average their weights"},
}
"""The examples of each kind of relaxation in docs/explanation/costs.md."""
LABELS = {
    DDP: ("DDP", 0, 9),
    "bf16": ("bf16", 0, 9),
    "four_bits": ("four_bits", -30, 0),
    "late_gradients": ("late_gradients", 0, 9),
    "late_updates": ("late_updates", -28, 8),
    "late_signs": ("late_signs", -10, 10),
    "late_rounds": ("late_rounds", -34, 0),
}
"""The label of each suggested spec in the plot, and its distance from the marker in points."""
NAMED = ("powersgd", "local_sgd", "diloco", "streaming_diloco", "sparseloco", "dpsgd", "qsgd", "delayed_sgd")
"""Well-known specs, which get a label, too."""


def efficiency_against_bytes(figure: Figure) -> None:
    figure.set_size_inches(8, 4)
    axes, others = figure.subplots(), library_measurements()

    def draw(measurements: Sequence[Measurement], **style: object) -> None:
        axes.plot([100 * m.bytes for m in measurements], [m.efficiency for m in measurements], "o", **style)

    def label(spec: str, text: str, *offset: float, **style: object) -> None:
        place = 100 * measured(spec).bytes, measured(spec).efficiency
        axes.annotate(text, place, offset, textcoords="offset points", ha="center", va="center", **style)

    draw([m for m in others.values() if m.spec not in LABELS], color=plots.OTHER, ms=4.5, label="other specs, untuned")
    draw([measured(spec) for spec in LABELS], color=plots.RELAXC, label="DDP and specs tuned for relaxc")
    for spec, place in LABELS.items():
        label(spec, *place, color=plots.RELAXC)
    for spec in NAMED:
        label(spec, spec, -8, -8, color=plots.BASELINE, fontsize=8)
    axes.axhline(
        measured(ALONE).efficiency, color=plots.BASELINE, linewidth=1, linestyle="--", label="one worker alone"
    )
    axes.set(
        xscale="log", xlabel="bytes sent, relative to DDP", ylabel="efficiency", xlim=(0.02, 400), ylim=(-0.04, 1.2)
    )
    axes.xaxis.set_major_formatter("{x:g} %")
    axes.legend(loc="upper left")


def targets() -> Iterator[Target]:
    from benchmarks.convergence.library.targets import CLEARLY_BETTER
    from benchmarks.convergence.library.targets import targets as targets_in

    yield from targets_in(shipped())
    if (on_hosts := efficiency_of_run("ON_HOSTS")) is not None:
        yield Target("`late_updates`: efficiency on 2 hosts x 8", 0.95, on_hosts)
    least = CLEARLY_BETTER * measured(ALONE).efficiency
    yield Target("`relax updates { delay = 8 }`: efficiency on `gpt`", least, efficiency_of_run("LATE_OUTER_STEP"))


TEXTS = {
    "baselines": baselines,
    "suggested": suggested,
    "statements": statements,
    "library": library,
    "scale": scale,
    "progress": lambda: progress().strip() or "All planned runs are measured.",
    "clauses": clauses,
    "hosts": hosts,
    "rates": rates,
    "outer_momentum": outer_momentum,
    **{family: partial(examples, methods) for family, methods in FAMILIES.items()},
}
PLOTS = {"efficiency_against_bytes": efficiency_against_bytes}
