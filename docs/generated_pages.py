"""Pages of the reference that are made from the code: commands, the library of specs, codecs and error codes."""

from __future__ import annotations

import os
import re
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from unittest.mock import patch

from relaxc import error_reference, pipeline
from relaxc.cli.commands import COMMANDS
from relaxc.cli.main import status
from relaxc.compiler.codegen.plan import emit
from relaxc.planner.cost.memory_text import bytes_per_parameter, gpt2_parameters
from relaxc.resources import folder

ROOT = Path(__file__).resolve().parent.parent
CODE_OR_SPECIAL = re.compile(r"`[^`]*`|[*_<\[\]]")


def write_pages(target: Path) -> None:
    """Write the generated pages to `target`. Pages that have not changed keep their time, so that Sphinx skips them."""
    target.mkdir(parents=True, exist_ok=True)
    errors = error_reference.PATH.read_text()
    pages = {"commands": commands(), "specs": specs(), "codecs": codecs(), "statements": statements(), "errors": errors}
    for name, text in pages.items():
        path = target / f"{name}.md"
        if not path.exists() or path.read_text() != text:
            path.write_text(text)


def commands() -> str:
    """The help of each command."""
    sections = [f"## relaxc {name}\n\n{fenced(help_of(name), 'text')}" for name in COMMANDS]
    intro = (
        "Each command prints this text with `-h`. The exit status is 0 for success, 1 for a mistake in the spec or "
        "for something that is missing, 2 for wrong arguments, and 70 for a bug in relaxc."
    )
    return "\n\n".join(["# Commands", intro, fenced(help_of(), "text"), *sections]) + "\n"


def help_of(*command: str) -> str:
    output = StringIO()
    with redirect_stdout(output), patch.dict(os.environ, COLUMNS="100"):
        status([*command, "--help"])
    return output.getvalue().strip()


def specs() -> str:
    """Every spec of the library with its comment, its source, its measured efficiency and its memory."""
    paths = sorted(folder("specs").glob("*.relax"))
    links = [f"[{p.stem}](#{p.stem.replace('_', '-')})" for p in paths]
    rows = [
        f"| {a} | {first_sentence(p)} | {efficiency(p)} | {memory(p):.1f} |" for a, p in zip(links, paths, strict=True)
    ]
    intro = """# The library of specs

`relaxc explain NAME` describes a spec, and `relaxc new mine --from NAME` copies one to start from.
[Choose a spec](../../how-to/choose-a-spec.md) helps to find the right one.

The efficiency is the number of steps that DDP needs for the same held-out loss, divided by the steps taken. It was
measured in one run of a small GPT with 4 workers and 1000 steps, and the comment of each spec gives the settings.
[What each relaxation costs](../../explanation/costs.md) has other tasks, longer runs and divided data.

The memory is what the plan adds on a GPU, in bytes per parameter of GPT-2 with 4 workers. DDP adds 4, and weights,
gradients and AdamW take 16. `relaxc explain NAME` shows its parts.

| spec | what it does | efficiency | memory |
|---|---|---|---|
"""
    sections = [f"## {path.stem}\n\n{described(path)}" for path in paths]
    return intro + "\n".join(rows) + "\n\n" + "\n\n".join(sections) + "\n"


def efficiency(path: Path) -> str:
    """The efficiency in the comment of a spec, which `make bench-quality` writes. It is empty for a new spec."""
    return "".join(re.findall(r"^# Efficiency: ([\d.]+)", path.read_text(), re.MULTILINE))


def memory(path: Path) -> float:
    """The total of `relaxc explain` for 4 workers, in bytes per parameter."""
    checked, parameters = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(path), {})), gpt2_parameters()
    manifest = emit(checked.program, pipeline.to_paths(checked.program), checked.facts, path.stem, parameters).manifest
    return bytes_per_parameter(manifest, parameters, 4)[-1]


def codecs() -> str:
    """Every codec of the library with its comment and its source."""
    intro = (
        "Each codec is a file of the language. [Write a codec](../../how-to/write-a-codec.md) explains how to read "
        "them. `exact` is used by relaxc itself; in a spec write `compress = none`."
    )
    sections = [f"## {path.stem}\n\n{described(path)}" for path in sorted(folder("specs/codecs").glob("*.relax"))]
    return "\n\n".join(["# The library of codecs", intro, *sections]) + "\n"


def statements() -> str:
    """The algorithms that `relax gradients`, `weights`, `updates` and `momentum` stand for."""
    intro = (
        "`relax gradients`, `relax weights`, `relax updates` and `relax momentum` are short forms of these algorithms. "
        "The settings of the statement choose the file. `relaxc explain SPEC` prints the algorithm that your spec "
        "stands for, with its values."
    )
    sections = [f"## {path.stem}\n\n{described(path)}" for path in sorted(folder("specs/knobs").glob("*.relax"))]
    return "\n\n".join(["# What the statements stand for", intro, *sections]) + "\n"


def described(path: Path) -> str:
    """The comment at the top of a spec as text, then the rest of the file as code."""
    comment, source = comment_and_source(path)
    return f"{escaped(comment)}\n\n{fenced(source, 'relax')}"


def first_sentence(path: Path) -> str:
    """The first sentence of the comment at the top of a spec, without references to papers."""
    comment = comment_and_source(path)[0].replace("\n", " ")
    return escaped(re.sub(r" \([^()]*\)", "", comment).partition(". ")[0].rstrip("."))


def comment_and_source(path: Path) -> tuple[str, str]:
    lines = path.read_text().splitlines()
    end = next(number for number, line in enumerate(lines) if not line.startswith("#"))
    comment = "\n".join(line.removeprefix("#").strip() for line in lines[:end])
    return comment, "\n".join(lines[end:]).strip()


def escaped(text: str) -> str:
    """Plain text as Markdown. Text in backticks stays code."""
    return CODE_OR_SPECIAL.sub(lambda match: match[0] if len(match[0]) > 1 else f"\\{match[0]}", text)


def fenced(text: str, language: str) -> str:
    return f"```{language}\n{text}\n```"
