"""The pages of the reference that are made from the code: the commands, the library, and the patches."""

import os
from collections import defaultdict
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from unittest.mock import patch

from docs.generate.library import library
from docs.generate.spec_text import described, fenced
from relaxc.base.patches import CHANGES
from relaxc.base.resources import folder
from relaxc.cli.commands import COMMANDS
from relaxc.cli.main import status

FOLDER = Path(__file__).resolve().parent.parent / "reference" / "generated"
NOTICE = "<!-- Don't edit this page: `python -m docs.generate` writes it. -->"


def path_of(name: str) -> Path:
    return FOLDER / f"{name}.md"


def text_of(name: str) -> str:
    return f"{NOTICE}\n\n{PAGES[name]()}\n"


def commands() -> str:
    """Return the help of each command."""
    sections = [f"## relaxc {name}\n\n{fenced(help_of(name), 'text')}" for name in COMMANDS]
    intro = (
        "Each command prints this text with `-h`. The exit status is 0 for success, 1 for a mistake in the spec or "
        "for something that is missing, 2 for wrong arguments, and 70 for a bug in relaxc."
    )
    return "\n\n".join(["# Commands", intro, fenced(help_of(), "text"), *sections])


def help_of(*command: str) -> str:
    output = StringIO()
    with redirect_stdout(output), patch.dict(os.environ, COLUMNS="100", NO_COLOR="1"):
        status([*command, "--help"])
    return output.getvalue().strip()


def codecs() -> str:
    """Return every codec of the library with its comment and its source."""
    intro = (
        "Each codec is a file of the language. [Write a codec](../../tutorial-spec.md#write-a-codec) "
        "explains how to read them. `exact` is used by relaxc itself; in a spec write `compress = none`."
    )
    return "\n\n".join(["# The library of codecs", intro, *sections_of("specs/codecs")])


def statements() -> str:
    """Return the algorithms that `relax gradients`, `weights`, `updates` and `momentum` stand for."""
    intro = (
        "`relax gradients`, `relax weights`, `relax updates` and `relax momentum` are short forms of these algorithms. "
        "The settings of the statement choose the file. `relaxc explain SPEC` prints the algorithm that your spec "
        "stands for, with its values."
    )
    return "\n\n".join(["# What the statements stand for", intro, *sections_of("specs/builtin")])


def patches() -> str:
    """Return the table of lasting changes, with a section for each condition."""
    intro = (
        "relaxc patches torch, so that a script needs no change. This page lists each lasting change to a training "
        "process, except for the hooks on your own model, optimizer, scaler or engine. `import relaxc` alone changes "
        "nothing. The *wrapper* is `relaxc.DistributedDataParallel`, and a `*` in a name stands for any text."
    )
    tables: dict[str, str] = defaultdict(lambda: "| target | reason |\n|---|---|")
    for when, target, reason in CHANGES:
        is_code = "." in target or target.isupper()
        tables[when] += f"\n| {f'`{target}`' if is_code else target} | {reason} |"
    sections = [f"## {when}\n\n{table}" for when, table in tables.items()]
    return "\n\n".join(["# What relaxc changes in a process", intro, *sections])


def sections_of(name: str) -> list[str]:
    return [f"## {path.stem}\n\n{described(path)}" for path in sorted(folder(name).glob("*.relax"))]


PAGES = {"commands": commands, "specs": library, "codecs": codecs, "statements": statements, "patches": patches}
