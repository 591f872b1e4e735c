"""The product and its documents follow the rules for prose that a search can check (CONTRIBUTING.md)."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = ("relaxc", "runtime", "codegen", "grammar", "specs", "docs", "examples", "benchmarks")
SUFFIXES = {".py", ".pyi", ".md", ".cpp", ".h", ".j2", ".lark", ".relax"}

RULES = {
    r"\b[Tt]hose\b": 'repeat the noun: "the weights of rank 0", not "those of rank 0"',
    r"\b[Tt]hat[\s#/]+of\b": 'repeat the noun: "the shape of the value", not "that of the value"',
    r'(?:"""|// )What\b': 'begin with a noun: "The state that a worker keeps", not "What a worker keeps"',
    r"\bRaise\s+(?:\w+Error|RX\d)": 'write "Raises"',
}


@cache
def texts() -> dict[Path, str]:
    paths = [*ROOT.glob("*.md"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    return {path: path.read_text() for path in paths if path.suffix in SUFFIXES and path.parent.name != "generated"}


@pytest.mark.parametrize("pattern", RULES, ids=["those", "that of", "what", "raise"])
def test_prose_avoids(pattern: str) -> None:
    places = [
        f"{path.relative_to(ROOT)}:{len(text[: found.end()].splitlines())}"
        for path, text in texts().items()
        for found in re.finditer(pattern, text)
    ]
    assert not places, f"{RULES[pattern]}:\n" + "\n".join(places)
