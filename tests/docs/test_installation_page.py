"""docs/how-to/install.md and docs/reference/environment.md say what the code does."""

import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

from folders import ROOT

from relaxc.base.torch_compat.versions import NEWEST_TORCH, OLDEST_TORCH

PAGE = (ROOT / "docs" / "how-to" / "install.md").read_text()
VARIABLES = (ROOT / "docs" / "reference" / "environment.md").read_text()


def keys_read(tree: ast.AST) -> Iterator[ast.expr]:
    """The expressions for the names of the environment variables that a module reads."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.Call(func=ast.Attribute(value=ast.Attribute(attr="environ"), attr="get" | "pop"), args=[key, *_])
                | ast.Call(func=ast.Attribute(attr="getenv"), args=[key, *_])
                | ast.Subscript(value=ast.Attribute(attr="environ"), slice=key, ctx=ast.Load())
                | ast.Compare(left=key, comparators=[ast.Attribute(attr="environ")])
            ):
                yield key


def variables_of(path: Path) -> Iterator[str]:
    for key in keys_read(ast.parse(path.read_text())) if "env" in path.read_text() else ():
        if isinstance(key, ast.Constant):
            yield key.value
        elif ast.unparse(key).rpartition(".")[2].isupper():  # a constant of a module
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            yield eval(ast.unparse(key), vars(importlib.import_module(module)))


def test_the_page_lists_exactly_the_variables_that_the_code_reads() -> None:
    read = {variable for path in (ROOT / "relaxc").rglob("*.py") for variable in variables_of(path)}
    for path in (*(ROOT / "runtime").rglob("*.*"), *(ROOT / "relaxc").rglob("*.cpp")):
        read.update(re.findall(r'getenv\("(\w+)"', path.read_text()))
    first_column = re.findall(r"^\| ([^|]+)", VARIABLES, re.MULTILINE)
    assert set(re.findall(r"`(\w+)`", " ".join(first_column))) == read


def test_the_page_names_the_versions_that_are_tested() -> None:
    tested = re.findall(r'"torch==(\d+\.\d+)', (ROOT / "tests" / "support" / "environments.py").read_text())
    assert tested[0] == "{}.{}".format(*OLDEST_TORCH)
    assert tested[-1] == "{}.{}".format(*NEWEST_TORCH)
    assert "| torch | {} to {}, ".format(*tested) in PAGE
