"""The texts, plots and targets of the convergence benchmark. library/tables.py adds the ones of the library benchmark.

The README shows `cost`, and a guide shows `plans` and `low_rank`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median

from benchmarks.convergence import agreement
from benchmarks.convergence.bars import bars
from benchmarks.convergence.efficiency import (
    added_memory,
    efficiency,
    fraction_of_bytes,
    saved_efficiencies,
    saved_seeds,
)
from benchmarks.convergence.library import tables as library
from benchmarks.convergence.loss_ratios import compared_seeds, loss_ratio, saved_loss_ratios
from benchmarks.convergence.results import OutOfTimeError, SavedRuns
from benchmarks.convergence.specs import DEFAULT, ONLY_ON_STRESS_TESTS, RECOMMENDED, SPECS
from benchmarks.convergence.tasks import ORDINARY, REAL, SMALL, STRESS_TESTS, TASKS, Task
from benchmarks.convergence.training import Run
from benchmarks.support.tables import table
from benchmarks.support.targets import Target
from relaxc.predict.efficiency import ALONE, WORKERS, describe_bases, measured
from relaxc.predict.ranking import manifest_of
from relaxc.predict.traffic import GPUS_OF_A_HOST, bytes_per_parameter, gpt2_parameters

NOT_MEASURED = "This has not been measured with the current specs."


def _saved() -> SavedRuns:
    """Read the saved runs. A report never starts a run."""
    return SavedRuns(minutes=0)


def cost() -> str:
    """Return the README's sentences on the cost of the default and of the first recommended spec."""

    def further_steps(spec: str) -> str:
        found = measured(spec)
        assert found is not None
        more = f"{1 / found.median - 1:.0%} more steps (at worst {1 / found.low - 1:.0%})".replace("%", " %")
        return f"{more}, on {found.basis}"

    *_, coarsest = DEFAULT
    named, *_ = RECOMMENDED
    saved = _saved()
    stress = [loss_ratio(saved, task, coarsest, compared_seeds(saved, task, coarsest)) for task in STRESS_TESTS]
    return (
        f"For GPT-2, autotuned quantization sends as little as {100 * fraction_of_bytes(coarsest):.2g} % of DDP's "
        "bytes. The compression ratio halves if the gradients are in fp16 or bf16.\n"
        "In [our benchmark of mostly small models](benchmarks/convergence/RESULTS.md) "
        "([results](benchmarks/convergence/results.jsonl)), reaching DDP's validation loss takes a median of "
        f"{further_steps(coarsest)}.\n"
        "[Your model may converge worse](docs/reference/limits.md#quantized-gradients): our "
        f"stress tests end at a median of {median(stress):.2f} times DDP's loss, and one at {max(stress):.1f} times.\n"
        f"[`--spec {named}`](docs/how-to/choose-a-spec.md), a quantized form of local SGD, sends "
        f"{100 * fraction_of_bytes(named):.2g} %, and takes {further_steps(named)}."
    )


def plans() -> str:
    """Return the table of the default plans and the recommended specs, with the efficiencies that the library ships."""

    def row(spec: str, change: str) -> list[object]:
        name = f"`{spec}` (default)" if spec in DEFAULT else f"`--spec {spec}`"
        return [name, change, *figures(spec), f"{added_memory(spec):.1f}"]

    def figures(spec: str) -> list[object]:
        efficiencies = [measured(spec, non_iid) or "not measured" for non_iid in (False, True)]
        return [f"{100 * fraction_of_bytes(spec):.2g} %", *efficiencies]

    def bases(non_iid: bool) -> str:
        return describe_bases({_heading(spec): measured(spec, non_iid) for spec in (*DEFAULT, *RECOMMENDED, ALONE)})

    header = [
        "plan",
        "what changes",
        "bytes relative to DDP, for GPT-2",
        "efficiency¹",
        "with non-IID data¹",
        "memory²",
    ]
    rows = [row(spec, change) for spec, change in (DEFAULT | RECOMMENDED).items()]
    per_slice = max(
        bytes_per_parameter(manifest_of(s), gpt2_parameters(), WORKERS, GPUS_OF_A_HOST)[-1] for s in DEFAULT
    )
    rows.append(["one host alone", "one worker trains on its own batches, without the others", *figures(ALONE), ""])
    return f"""{table(header, rows)}

¹ The median and the range over the tasks, capped at 1. The figures come from {bases(False)}.
The figures with non-IID data come from {bases(True)}.
The efficiency of local SGD drops with more workers.

² The bytes per parameter that the plan adds on a GPU, on top of the 4 bytes of DDP's buckets.
Weights, gradients and AdamW take 16.
With {GPUS_OF_A_HOST} GPUs in each host, a default plan adds {per_slice:.1f}."""


def low_rank() -> str:
    """Return the table that compares `low_rank` with the coarsest default plan, for the guide "Choose a spec"."""
    saved = _saved()
    *_, coarsest = DEFAULT

    def column(spec: str) -> list[str]:
        found = saved_efficiencies(saved, spec)
        small = [found[task.name] for task in SMALL if task.name in found]
        stress = saved_loss_ratios(saved, spec).values()
        return [
            f"{100 * fraction_of_bytes(spec):.1f} %",
            *(f"{found[task.name]:.2f}" if task.name in found else "" for task in REAL),
            f"{median(small):.2f} ({min(small):.2f} to {max(small):.2f}) on {len(small)} tasks" if small else "",
            f"{min(stress):.2f} to {max(stress):.2f}" if stress else "",
            f"{added_memory(spec):.1f}",
        ]

    labels = [
        "bytes relative to DDP, for GPT-2",
        *(f"efficiency in {task.steps} steps of {task.description}" for task in REAL),
        f"efficiency on the small tasks of {_range([task.steps for task in SMALL])} steps: median and range",
        "loss on the stress tests, relative to DDP's",
        "added bytes per parameter on a GPU",
    ]
    return table(
        [f"with {WORKERS} workers", "`low_rank`", f"`{coarsest}`"],
        zip(labels, column("low_rank"), column(coarsest), strict=True),
    )


def bar_table(saved: SavedRuns) -> str:
    rows = [
        (bar.target.name, bar.target.goal, f"{bar.target.measured:g}" if bar.is_measured else "", bar.verdict)
        for bar in bars(saved)
    ]
    return table(["figure", "bar", "measured", ""], rows)


def bars_of_plans() -> str:
    return bar_table(_saved())


def targets() -> Iterator[Target]:
    yield from (bar.target for bar in bars(_saved()) if bar.is_measured)
    yield from library.targets()


def efficiency_table(saved: SavedRuns, tasks: Sequence[Task], specs: Mapping[str, str]) -> str:
    """Return a table with a row for each task, and a column for each of the named `specs` that has any run."""
    columns = {
        _heading(name): _column(saved, tasks, spec)
        for name, spec in specs.items()
        if any(saved_seeds(saved, task, spec) for task in tasks)
    }
    if not columns:
        return NOT_MEASURED
    labels = [*map(_label, tasks), "**median**", "**range**", "seeds", "bytes for GPT-2"]
    return table(["task", *columns], zip(labels, *columns.values(), strict=True))


def _column(saved: SavedRuns, tasks: Sequence[Task], spec: str) -> list[str]:
    seeds = {task.name: count for task in tasks if (count := saved_seeds(saved, task, spec))}
    cells = {task.name: efficiency(saved, task, spec, seeds[task.name]) for task in tasks if task.name in seeds}
    values = [cell.value for cell in cells.values()]
    return [
        *(str(cells.get(task.name, "")) for task in tasks),
        f"**{median(values):.2f}**",
        f"**{min(values):.2f} to {max(values):.2f}**",
        _range(seeds.values()),
        f"{100 * fraction_of_bytes(spec):.1f} %",
    ]


def loss_ratio_table(saved: SavedRuns, tasks: Sequence[Task], specs: Mapping[str, str]) -> str:
    """Return a table with a row for each stress test, and a column for each of the named `specs` that has any run."""
    columns = {}
    for name, spec in specs.items():
        if seeds := {task: count for task in tasks if (count := compared_seeds(saved, task, spec))}:
            cells = [f"{loss_ratio(saved, task, spec, seeds[task]):.2f}" if task in seeds else "" for task in tasks]
            columns[_heading(name)] = [*cells, _range(seeds.values())]
    if not columns:
        return NOT_MEASURED
    return table(["task", *columns], zip([*map(_label, tasks), "seeds"], *columns.values(), strict=True))


def _range(counts: Collection[int]) -> str:
    return " to ".join(map(str, sorted({min(counts), max(counts)})))


def _heading(name: str) -> str:
    return "one host alone" if name == ALONE else f"`{name}`"


def _label(task: Task) -> str:
    return f"`{task.name}` (test)" if task.is_test else f"`{task.name}`"


def tasks() -> str:
    def row(task: Task) -> list[object]:
        rate = f"{task.rate:g}" if task.is_tuned else f"{task.rate:g}, not tuned"
        return [_label(task), task.description, task.steps, rate]

    return table(["task", "training", "steps", "learning rate"], map(row, TASKS.values()))


def all_tasks() -> str:
    return efficiency_table(_saved(), ORDINARY, {spec: spec for spec in SPECS})


def stress_tests() -> str:
    return loss_ratio_table(_saved(), STRESS_TESTS, {spec: spec for spec in (*ONLY_ON_STRESS_TESTS, *SPECS)})


def real_workers() -> str:
    saved = _saved()
    try:
        rows = [
            [
                _label(real.task),
                f"`{real.spec}`",
                *(f"{saved.loss(run):.4f}" for run in (simulated, real, Run(simulated.task))),
            ]
            for simulated, real in agreement.pairs_of_runs()
        ]
    except OutOfTimeError:
        return NOT_MEASURED
    return table(["task", "spec", "loss in the interpreter", "on real workers", "DDP's loss"], rows)


TEXTS = {
    text.__name__: text for text in (cost, plans, low_rank, bars_of_plans, tasks, all_tasks, stress_tests, real_workers)
} | library.TEXTS
PLOTS = library.PLOTS
