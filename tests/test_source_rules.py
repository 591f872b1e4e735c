"""Rules that are checked on the sources. import-linter checks the imports between folders (see pyproject.toml)."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "relaxc"
PRIVATE = re.compile(r"_[a-zA-Z]\w*")
OF_PYTHON = {"_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_replace"}
OF_RELAXC = {"_relaxc_keep_alive", "_relaxc_model", "_watcher"}
"""relaxc gives these attributes to objects that it doesn't define."""
PARTS_OF_NAMES = {"_as", "_assert", "_global", "_like", "_transpose"}
"""These strings are only the beginning or the end of a name."""
MAY_USE_PRIVATE_NAMES = ("base/torch_compat/", "attach/", "integrations/")
HOOKS_AND_ADAPTERS = ("attach/*hook*.py", "integrations/deepspeed/exchange.py", "integrations/explicit/*.py")
OF_BASE_WORKER = {"close", "on_close", "training"}
"""`training` has the script's own objects: its model, its optimizers and its scaler."""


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


def private_names() -> dict[str, set[str]]:
    """Return the private names by file, for each file that imports torch."""
    found = {}
    for path in PACKAGE.rglob("*.py"):
        file, text = path.relative_to(PACKAGE).as_posix(), path.read_text()
        if re.search(r"^\s*(from|import) torch\b", text, re.MULTILINE):
            parts = {part for name in dotted_names(ast.parse(text)) for part in name.split(".")}
            found[file] = set(filter(PRIVATE.fullmatch, parts)) - OF_PYTHON - OF_RELAXC - PARTS_OF_NAMES
    return found


def test_only_the_listed_folders_use_private_names_of_torch() -> None:
    elsewhere = {file: names for file, names in private_names().items() if not file.startswith(MAY_USE_PRIVATE_NAMES)}
    assert not {file: names for file, names in elsewhere.items() if names}


def test_only_the_worker_replaces_the_state_of_a_plan() -> None:
    writers = re.compile(r"\b(load_state|reset_state)\(")
    files = {path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py") if writers.search(path.read_text())}
    assert files == {"worker/state/restore.py", "worker/base_worker.py"}


def test_the_hooks_and_adapters_use_no_part_of_the_worker() -> None:
    """The order of a step's calls must be visible in worker.py, so a hook uses only the methods of that file."""
    tree = ast.parse((PACKAGE / "worker" / "worker.py").read_text())
    allowed = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)} | OF_BASE_WORKER
    used = {
        (path.name, node.attr)
        for pattern in HOOKS_AND_ADAPTERS
        for path in PACKAGE.glob(pattern)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith("worker")
    }
    assert ("step_hooks.py", "before_step") in used
    assert not [(file, name) for file, name in used if name not in allowed]


def test_no_test_file_imports_another_one() -> None:
    """Shared code belongs in tests/support, so that a change of a test file affects only its own shard."""
    imports_tests = re.compile(r"^\s*(from [\w.]*\btest_|(from \S+ )?import .*\btest_)", re.MULTILINE)
    assert not [path.name for path in ROOT.glob("tests/**/*.py") if imports_tests.search(path.read_text())]


def test_generated_code_reaches_no_torch_header() -> None:
    for header in (ROOT / "runtime" / "relaxrt").rglob("*"):
        included = (
            re.findall(r'^\s*#\s*include\s*[<"]([^>"]+)', header.read_text(), re.MULTILINE) if header.is_file() else []
        )
        for path in included:
            assert not path.startswith(("torch/", "ATen/", "c10/", "pybind11/", "Python.h")), (
                f"{header.name} includes {path}"
            )
            beside = (header.parent / path).is_file() or (ROOT / "runtime" / path).is_file()
            assert not beside or "relaxrt" in str((header.parent / path).resolve()) or path.startswith("relaxrt/")


def test_templates_include_relaxrt_only() -> None:
    for template in (ROOT / "codegen").glob("*.j2"):
        quoted = re.findall(r'^\s*#\s*include\s*"([^"]+)"', template.read_text(), re.MULTILINE)
        assert all(path.startswith("relaxrt/") for path in quoted), template.name
