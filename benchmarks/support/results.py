"""The result file of a benchmark, with one line of JSON for each finished run."""

import argparse
import json
import subprocess
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.support.identity import fingerprint
from relaxc.version import __version__

Row = dict[str, Any]
"""The settings of a run together with its measured values, and the `version` and the `commit` of the measurement.
Some rows have `added_in` instead of `commit`, which is the commit that added them.
If the run used specs, `fingerprints` maps each to its fingerprint."""


def commit_of(folder: Path) -> str | None:
    """Return the commit of the checkout around `folder`, or None if git doesn't know it.

    The suffix "-dirty" says that tracked files had changes. The files that benchmarks write don't count.
    """

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", "-C", folder, *arguments], text=True, stderr=subprocess.DEVNULL).strip()

    inputs = [":/", *(f":/!*.{suffix}" for suffix in ("jsonl", "md", "svg"))]
    try:
        changes = git("--no-optional-locks", "status", "--porcelain", "--untracked-files=no", "--", *inputs)
        return git("rev-parse", "--short=8", "HEAD") + ("-dirty" if changes else "")
    except OSError, subprocess.CalledProcessError:
        return None


def origin() -> Row:
    """Return the fields that say which code a run measures."""
    return {"version": __version__, "commit": commit_of(Path(__file__).parent)}


@dataclass(frozen=True)
class Results:
    """A file of results. Each run is saved when it ends, so an interrupted benchmark continues with the next run.

    Example:
        >>> results = Results(Path("results.jsonl"))
        >>> results.measure(lambda: {"seconds": train("swarm", 8)}, "swarm", spec="swarm", workers=8)
        >>> results.one(spec="swarm", workers=8)["seconds"]
    """

    path: Path
    among: Mapping[str, Collection[object]] = field(default_factory=dict)
    """Hides the runs with other values of these settings. A report thus names the runs that a table uses."""

    @classmethod
    def beside(cls, script: str) -> Results:
        """Return the result file of a script, which has the script's name with the suffix .jsonl."""
        return cls(Path(script).with_suffix(".jsonl"))

    @classmethod
    def of_scripts(cls, report: str, *scripts: str) -> list[Results]:
        """Return the result files of scripts in the folder of the file `report`, without importing the scripts."""
        return [cls(Path(report).parent / f"{script}.jsonl") for script in scripts]

    def rows(self, **settings: object) -> list[Row]:
        """Return the saved runs that have these settings, in the order in which they were measured."""
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        wanted = {**self.among, **{name: [value] for name, value in settings.items()}}
        return [row for row in map(json.loads, lines) if all(row.get(name) in wanted[name] for name in wanted)]

    def one(self, **settings: object) -> Row:
        """Return the saved run with these settings. Raises LookupError unless there is exactly one."""
        rows = self.rows(**settings)
        if len(rows) != 1:
            raise LookupError(f"{self.path} has {len(rows)} runs with {settings}, not one; run its benchmark")
        return rows[0]

    def measure(self, run: Callable[[], Mapping[str, object]], *specs: str, **settings: object) -> Row:
        """Return the saved run with these settings. If there is none, call `run` first and save its values.

        `specs` are the specs that the run uses. If they have changed, a new run replaces the saved one.
        """
        fingerprints, saved = {spec: fingerprint(spec) for spec in specs}, self.rows(**settings)
        if not saved or saved[0].get("fingerprints", {}) != fingerprints:
            code = origin()  # before the run, during which the checkout may change
            row = {**settings, **run(), **code} | ({"fingerprints": fingerprints} if specs else {})
            if saved:
                self.replace([row if each in saved else each for each in self.rows()])
            else:
                with self.path.open("a") as file:
                    file.write(json.dumps(row) + "\n")
            print({name: value for name, value in row.items() if not isinstance(value, list)}, flush=True)
        return self.one(**settings)

    def forget(self, is_stale: Callable[[Row], bool]) -> None:
        """Delete the saved runs for which `is_stale` is true, so that `measure` repeats them."""
        self.replace([row for row in self.rows() if not is_stale(row)])

    def replace(self, rows: list[Row]) -> None:
        """Save these runs in place of all saved runs."""
        self.path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def parse_arguments(parser: argparse.ArgumentParser, *files: Results) -> argparse.Namespace:
    """Parse the command line of a benchmark. The option --again, which this function adds, deletes the `files`."""
    parser.add_argument("--again", action="store_true", help="delete the saved results, and measure all runs again")
    arguments = parser.parse_args()
    if arguments.again:
        for results in files:
            results.path.unlink(missing_ok=True)
    return arguments
