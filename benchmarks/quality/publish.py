"""Writes the results where users read them: specs/efficiency.json, the comments of the specs, and RESULTS.md."""

import json
import re
from collections.abc import Iterable, Sequence

from benchmarks.quality import suite
from benchmarks.quality.efficiency import Outcomes, efficiency, share_of_bytes, table
from benchmarks.quality.results import FOLDER
from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import ALONE, Run
from relaxc.resources import folder

COMMENT = "# Efficiency: "
"""Begins the line of a spec's comment that gives its efficiency."""
HEAD = """# Results of the quality benchmark

`make bench-quality` writes this page. [benchmarks/README.md](../README.md#quality) describes the method.
"""


def publish(outcomes: Outcomes) -> None:
    """Write all files. Runs without a result are left out."""
    content = table(outcomes)
    rows = ",\n".join(f"  {json.dumps(row)}" for row in content.pop("measurements"))
    (folder("specs") / "efficiency.json").write_text(
        f'{json.dumps(content, indent=1)[:-2]},\n "measurements": [\n{rows}\n ]\n}}\n'
    )
    for name, run in suite.library().items():
        if run in outcomes:
            _write_comment(name, comment(name, run, efficiency(run, outcomes)))
    (FOLDER / "RESULTS.md").write_text(page(outcomes))


def settings_of(name: str, run: Run) -> str:
    """The settings in which the run of a library spec differs from the shipped spec with AdamW on loopback."""
    changed = re.findall(r"\{ (.*) \}", run.spec) if run.spec != name else []
    rate = [f"learning rate {run.rate:g}"] if run.rate else []
    return ", ".join([*changed, *rate, *filter(None, [run.network])])


def comment(name: str, run: Run, value: float) -> str:
    """The line of a spec's comment with its efficiency and the settings of the measurement."""
    settings = settings_of(name, run) + ("" if run.rate else ", AdamW")
    return f"{COMMENT}{value:.2f} (small GPT, {run.workers} workers, {run.steps} steps, {settings.lstrip(', ')})."


def _write_comment(name: str, line: str) -> None:
    path = folder("specs") / f"{name}.relax"
    lines = [old for old in path.read_text().splitlines() if not old.startswith(COMMENT)]
    end = next(number for number, old in enumerate(lines) if not old.startswith("#"))
    path.write_text("\n".join([*lines[:end], line, *lines[end:]]) + "\n")


def page(outcomes: Outcomes) -> str:
    """The results as Markdown."""

    def cell(run: Run) -> str:
        return f"{efficiency(run, outcomes):.2f}" if run in outcomes else ""

    def percent(run: Run) -> str:
        return f"{100 * share_of_bytes(run, outcomes):.3g} %"

    def loss(run: Run) -> str:
        return str(outcomes[run].loss or "diverged")

    def across(spec: str) -> list[str]:
        return [f"`{spec}`", percent(Run(spec)), *map(cell, suite.under_all_conditions(spec))]

    library = [(name, run) for name, run in suite.library().items() if run in outcomes]
    library.sort(key=lambda pair: -efficiency(pair[1], outcomes))
    ddp = [run for run in (*suite.scales(), *suite.other_seeds()) if run in outcomes]
    conditions = [*TASKS, f"gpt, {suite.LONG} steps", "gpt, 8 workers", "gpt, divided data"]
    compared = [spec for spec in (*suite.SUGGESTED, *suite.STATEMENTS, ALONE) if Run(spec) in outcomes]
    sections = {
        "Efficiency of the suggested plans and the short forms": _table(
            ["spec", "bytes", *conditions], map(across, compared)
        ),
        "The library on the task gpt": _table(
            ["spec", "bytes", "loss", "efficiency", "settings"],
            ([f"`{name}`", percent(run), loss(run), cell(run), settings_of(name, run)] for name, run in library),
        ),
        "Efficiency of the ideas that were tried": _table(
            ["idea", "bytes", *TASKS],
            (
                [f"`{idea}`", percent(Run(f"ideas/{idea}")), *(cell(Run(f"ideas/{idea}", task)) for task in TASKS)]
                for idea in suite.IDEAS
            ),
        ),
        "The scale: DDP at several lengths, and with another seed": _table(
            ["task", "workers", "steps", "seed", "loss"],
            ([run.task, str(run.workers), str(run.steps), str(run.seed), loss(run)] for run in ddp),
        ),
    }
    return HEAD + "".join(f"\n## {title}\n\n{text}" for title, text in sections.items())


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (columns, ["---"] * len(columns), *rows))
