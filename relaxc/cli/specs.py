"""`relaxc specs`: lists the library, with the recommended specs first and the others by family."""

import sys

from rich.console import Console
from rich.table import Table

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.spec import library
from relaxc.predict.families import Family, family_of
from relaxc.predict.ranking import RECOMMENDED

WIDE = 250
"""Columns of the list if it goes to a file or another program."""


def list_specs() -> int:
    """Print a line for each spec of the library, with its paper and its summary. Return the exit status."""
    sources = {name: pipeline.read_spec(folder("specs") / f"{name}.relax") for name in library.specs()}
    groups: dict[str, list[str]] = {"Recommended": list(RECOMMENDED), **{family.value: [] for family in Family}}
    for name in sorted(sources.keys() - RECOMMENDED):
        program = pipeline.to_checked(pipeline.to_spec(sources[name], {})).program
        groups[family_of(program).value].append(name)
    console = Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else WIDE)
    for heading, names in groups.items():
        table = Table.grid(padding=(0, 2))
        table.add_column(no_wrap=True, min_width=2 + max(map(len, sources)))
        table.add_column()
        for name in names:
            summary, paper = library.summary(sources[name].text), library.paper(sources[name].text)
            table.add_row(f"  {name}", f"{summary} ({paper})" if paper else summary)
        console.print(heading, style="bold")
        console.print(table, "")
    console.print("`relaxc explain NAME` says what a spec sends, and `relaxc new mine --from NAME` copies it.")
    return 0
