"""Only relaxc/adapters/ uses private names of torch, and ARCHITECTURE.md lists each of these names."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "relaxc"
PRIVATE = re.compile(r"_[a-zA-Z]\w*")
OF_PYTHON = {"_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_replace"}
OF_RELAXC = {"_relaxc_keep_alive", "_relaxc_model", "_watcher"}
"""relaxc gives these attributes to objects that it doesn't define."""
PARTS_OF_NAMES = {"_as", "_assert", "_global", "_like", "_transpose"}
"""These strings are only the beginning or the end of a name."""
DEEPSPEED = "adapters/zero/"
"""This folder uses the names of DeepSpeed, which its file internals.py lists."""


def is_own(node: ast.Attribute, classes: set[str]) -> bool:
    return ast.unparse(node.value) in {"self", "cls", "earlier", *classes}


def dotted_names(tree: ast.Module) -> Iterator[str]:
    """Yield the attributes of other objects, the imports from torch, and the strings that consist of a name."""
    classes = {node.name for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}
    for node in ast.walk(tree):
        match node:
            case ast.Attribute() if not is_own(node, classes):
                yield node.attr
            case ast.ImportFrom(module=str(module)) if module.startswith("torch"):
                yield from (f"{module}.{alias.name}" for alias in node.names)
            case ast.Import():
                yield from (alias.name for alias in node.names if alias.name.startswith("torch"))
            case ast.Constant(value=str(text)) if re.fullmatch(r"(torch\.[\w.]*)?\w+", text):
                yield text


@cache
def private_names() -> dict[str, set[str]]:
    """Return the private names by file, for the adapters and for each other file that imports torch."""
    found = {}
    for path in PACKAGE.rglob("*.py"):
        file, text = path.relative_to(PACKAGE).as_posix(), path.read_text()
        if file.startswith("adapters/") or re.search(r"^\s*(from|import) torch\b", text, re.MULTILINE):
            parts = {part for name in dotted_names(ast.parse(text)) for part in name.split(".")}
            found[file] = set(filter(PRIVATE.fullmatch, parts)) - OF_PYTHON - OF_RELAXC - PARTS_OF_NAMES
    return found


def test_only_the_adapters_use_private_names() -> None:
    assert not {file: names for file, names in private_names().items() if names and not file.startswith("adapters/")}


def test_the_architecture_lists_each_private_name_of_torch() -> None:
    section = (ROOT / "ARCHITECTURE.md").read_text().partition("## Private names of torch")[2].partition("\n## ")[0]
    listed = set(re.findall(r"`(_\w+)`", section))
    used = {name for file, names in private_names().items() if not file.startswith(DEEPSPEED) for name in names}
    assert used == listed
