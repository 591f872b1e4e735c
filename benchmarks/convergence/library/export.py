"""Writes the efficiencies into the library: into specs/efficiency.json, and into the comment of each spec."""

import json
import re

from benchmarks.convergence.library import suite
from benchmarks.convergence.library.efficiency import Outcomes, efficiency, table
from benchmarks.convergence.library.training import Run
from relaxc.base.resources import folder
from relaxc.predict.efficiency import by_task

COMMENT = "# Efficiency: "
"""Begins the line of a spec's comment that gives its efficiency."""


def export(outcomes: Outcomes) -> None:
    """Write all files. Runs without a result are left out. benchmarks/convergence writes the comments of its specs."""
    content = table(outcomes)
    rows = ",\n".join(f"  {json.dumps(row)}" for row in content.pop("measurements"))
    (folder("specs") / "efficiency.json").write_text(
        f'{json.dumps(content, indent=1)[:-2]},\n "measurements": [\n{rows}\n ]\n}}\n'
    )
    for name, run in suite.library().items():
        if run in outcomes and name not in by_task().efficiencies:
            write_comment(name, comment(name, run, efficiency(run, outcomes)))


def settings_of(name: str, run: Run) -> str:
    """The settings in which the run of a library spec differs from the shipped spec with AdamW on loopback."""
    changed = re.findall(r"\{ (.*) \}", run.spec) if run.spec != name else []
    rate = [f"learning rate {run.rate:g}"] if run.rate else []
    return ", ".join([*changed, *rate, *filter(None, [run.network, run.optimizer.capitalize()])])


def comment(name: str, run: Run, value: float) -> str:
    """The line of a spec's comment with its efficiency and the settings of the measurement."""
    settings = settings_of(name, run) + ("" if run.rate or run.optimizer else ", AdamW")
    return f"{COMMENT}{value:.2f} (small GPT, {run.workers} workers, {run.steps} steps, {settings.lstrip(', ')})."


def write_comment(name: str, line: str) -> None:
    """Make `line` the last line of the first comment of a spec, in place of its old efficiency."""
    path = folder("specs") / f"{name}.relax"
    lines = [old for old in path.read_text().splitlines() if not old.startswith(COMMENT)]
    end = next(number for number, old in enumerate(lines) if not old.startswith("#"))
    path.write_text("\n".join([*lines[:end], line, *lines[end:]]) + "\n")
