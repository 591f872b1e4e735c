"""Writes the tables and plots of all documents from the result files of the benchmarks.

Each folder of benchmarks/ that has result files also has a module `report` with three dictionaries:

- `TEXTS` maps a name to a function that returns Markdown. The text replaces the lines between
  `<!-- results: FOLDER.NAME -->` and `<!-- end -->` in each document that has these two lines. The name of
  a subfolder has a dot, as in `papers.bagua`.
- `SOURCES` maps the name of a text to the runs that it uses. Each table needs an entry. A line below the text links
  to their files, and names their versions.
- `PLOTS` maps a name to a function that draws on a figure of matplotlib. The plot is saved as docs/images/NAME.svg.
"""

import argparse
import importlib
import os
import re
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from benchmarks.support import plots
from benchmarks.support.results import Results, Row
from relaxc.predict.efficiency import ALONE, DDP

ROOT = Path(__file__).resolve().parent.parent
IMAGES = ROOT / "docs" / "images"
BLOCK = re.compile(r"<!-- results: (?P<folder>[\w.]+)\.(?P<name>\w+) -->\n.*?<!-- end -->", re.DOTALL)


def folders() -> list[str]:
    """Return the names of the folders that have a report."""
    benchmarks = ROOT / "benchmarks"
    return sorted(".".join(path.parent.relative_to(benchmarks).parts) for path in benchmarks.rglob("report.py"))


def report(folder: str) -> ModuleType:
    return importlib.import_module(f"benchmarks.{folder}.report")


def documents() -> list[Path]:
    """Return the documents that may have generated text."""
    return sorted([ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")])


def has_spec(row: Row) -> bool:
    """Whether a run measures relaxc. The runs of DDP and of other libraries don't depend on its version."""
    return "fingerprints" in row or row.get("spec", DDP) not in (DDP, "DDP", ALONE)


def links_to(sources: Sequence[Results], document: Path) -> str:
    """Return the line that links from a document to result files, and names the versions of their runs."""
    links = dict.fromkeys(f"[{each.path.name}]({os.path.relpath(each.path, document.parent)})" for each in sources)
    rows = [row for each in sources for row in each.rows()]
    versions = {tuple(map(int, row["version"].split("."))) for row in list(filter(has_spec, rows)) or rows}
    span = " to ".join(".".join(map(str, each)) for each in dict.fromkeys([min(versions), max(versions)]))
    return f"*Results: {', '.join(links)}, of relaxc {span}.*"


def with_results(document: Path, selected: Sequence[str]) -> str:
    """Return the text of a document with the current results of the `selected` folders."""

    def filled(block: re.Match[str]) -> str:
        folder, name = block["folder"], block["name"]
        if folder not in selected:
            return block[0]
        text = report(folder).TEXTS[name]()
        if sources := report(folder).SOURCES.get(name):
            text += f"\n\n{links_to(sources, document)}"
        return f"<!-- results: {folder}.{name} -->\n\n{text}\n\n<!-- end -->"

    return BLOCK.sub(filled, document.read_text())


def publish(*selected: str) -> None:
    """Write the texts and plots of the `selected` folders."""
    for path in documents():
        if (new := with_results(path, selected)) != path.read_text():
            path.write_text(new)
    for folder in selected:
        for name, draw in report(folder).PLOTS.items():
            plots.save(draw, IMAGES / f"{name}.svg")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", nargs="*", help="folders with a report, such as papers.bagua (default: all)")
    publish(*(parser.parse_args().folders or folders()))
