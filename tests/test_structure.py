"""Limits on the size and the structure of the product, checked on its sources (see "Structure" in CONTRIBUTING.md).

`python tests/test_structure.py` prints each folder's budget and code lines, and the exceptions that still apply.
"""

from __future__ import annotations

import ast
import math
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

BUDGETS = {
    "codegen": 845,
    "relaxc": 1270,
    "relaxc/build": 1088,
    "relaxc/choice": 1453,
    "relaxc/cli": 2070,
    "relaxc/compiler": 12405,
    "relaxc/adapters": 3891,
    "relaxc/elastic": 2268,
    "relaxc/planner": 1880,
    "relaxc/protocol": 1126,
    "relaxc/reference": 1557,
    "relaxc/schedule": 1727,
    "relaxc/tools": 2165,
    "relaxc/trace": 392,
    "relaxc/training": 844,
    "relaxc/training/asynchronous": 714,
    "relaxc/training/comm": 1519,
    "relaxc/training/exchange": 1281,
    "relaxc/training/execution": 919,
    "relaxc/training/model": 481,
    "relaxc/training/setup": 1237,
    "relaxc/training/state": 788,
    "relaxc/training/worker": 2006,
    "runtime/binding": 447,
    "runtime/engine": 1232,
    "runtime/kernels": 753,
    "runtime/relaxrt": 2306,
    "runtime/transport": 563,
}
"""The most code lines that each folder may have. A budget includes the subfolders, except in SPLIT_FOLDERS."""

MAY_GROW = (
    "relaxc/compiler", "relaxc/reference", "relaxc/protocol",
    "codegen", "runtime/relaxrt", "runtime/kernels",
    "relaxc/schedule",
)  # fmt: skip
"""The folders of the compiler, the kernels and the schedule."""

MAX_SUM = 28508
"""The limit on the sum of the budgets of all other folders. Lower it with the budgets, and never raise it."""

ROOM = 0.05
"""A new budget is this much above the folder's code lines."""

SPLIT_FOLDERS = ("relaxc", "relaxc/training", "runtime")
"""Each subfolder of these folders needs its own budget."""

HOMES_OF_SHARDS = ("model/", "setup/", "state/sharding.py")
"""The rest of the core works on flat local tensors, and need not know that they are shards."""

STATE_WRITERS = {"load_state", "reset_state"}
"""The functions that replace the state of a plan. Only `Worker` calls them."""

# The table below lists the exceptions to a rule. Delete entries and lower numbers, but don't add or raise any.


MAX_ATTRIBUTES = 15
MAY_HAVE_MORE_ATTRIBUTES = {
    "Agreement": 20,
    "AsyncExchange": 23,
    "LockstepGroup": 27,
    "Matchmaker": 19,
    "Membership": 18,
    "Tally": 16,
    "Watcher": 17,
}

ROOT = Path(__file__).resolve().parent.parent
TRAINING = ROOT / "relaxc" / "training"
LAYERS = [ROOT / "relaxc" / name for name in ("choice", "adapters", "elastic")]

PYTHON_SUFFIXES = {".py", ".pyi"}
OTHER_SUFFIXES = {".cpp", ".h", ".cu", ".cuh", ".j2", ".html", ".css", ".js"}
STRING_OR_COMMENT = re.compile(
    r"""
    (?P<string> "(?:\\.|[^"\\\n])*" )  # matched first, since a string may contain the sign of a comment
    | //[^\n]* | /\*.*?\*/             # C++ and JavaScript
    | \{\#.*?\#\}                      # Jinja
    | <!--.*?-->                       # HTML
    """,
    re.VERBOSE | re.DOTALL,
)


# --- code lines


def python_code_lines(text: str) -> int:
    """Count the lines that are not empty, a comment or part of a docstring."""
    lines = text.split("\n")
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Expr(value=ast.Constant(value=str())):
                for number in range(node.lineno, node.end_lineno + 1):
                    lines[number - 1] = ""
    return sum(1 for line in lines if line.strip() and not line.lstrip().startswith("#"))


def other_code_lines(text: str) -> int:
    """Count the lines of C++ or of a template that have more than comments."""
    code = STRING_OR_COMMENT.sub(lambda found: found["string"] or "\n" * found[0].count("\n"), text)
    return sum(1 for line in code.split("\n") if line.strip())


def budgeted_folder(file: Path) -> str:
    """Return the folder whose budget counts `file`, which is relative to the root."""
    folder, *subfolders = file.parent.parts
    while subfolders and folder in SPLIT_FOLDERS:
        folder += "/" + subfolders.pop(0)
    return folder


def code_lines_by_folder() -> Counter[str]:
    """Count the code lines of the product. An sdist has no git, so the files are found by their suffixes."""
    counts = Counter[str]()
    for top in ("relaxc", "runtime", "codegen"):
        for path in (ROOT / top).rglob("*"):
            if path.suffix in PYTHON_SUFFIXES | OTHER_SUFFIXES:
                count = python_code_lines if path.suffix in PYTHON_SUFFIXES else other_code_lines
                counts[budgeted_folder(path.relative_to(ROOT))] += count(path.read_text())
    return counts


def new_budget(lines: int) -> int:
    return math.ceil(lines * (1 + ROOM))


def test_each_folder_is_within_its_budget() -> None:
    over = [
        f"{folder} has {lines} code lines, and its budget is {BUDGETS.get(folder, 'missing')}. "
        f"If the folder needs these lines, set its entry in BUDGETS to {new_budget(lines)}."
        for folder, lines in code_lines_by_folder().items()
        if lines > BUDGETS.get(folder, 0)
    ]
    assert not over, "\n".join([*over, "Don't make code less plain to meet a budget."])


def limited_sum() -> int:
    return sum(budget for folder, budget in BUDGETS.items() if folder not in MAY_GROW)


def test_the_sum_of_the_budgets_only_goes_down() -> None:
    assert limited_sum() <= MAX_SUM, "To raise a budget outside of MAY_GROW, lower another one by as much."


def test_comments_docstrings_and_empty_lines_are_not_counted() -> None:
    python = '"""A docstring\nof two lines."""\n\n# a comment\nX = f(\n    "text",  # why\n)\n"""About X."""\n'
    assert python_code_lines(python) == 3
    cpp = '// a comment\n#include "a.h"\n\nf("/*");  // why\ng(); /* two\nlines */\n{# two\nlines #}\n'
    assert other_code_lines(cpp) == 3


@pytest.mark.parametrize(
    ("file", "folder"),
    [
        ("relaxc/api.py", "relaxc"),
        ("relaxc/compiler/ir/program.py", "relaxc/compiler"),
        ("relaxc/new/file.py", "relaxc/new"),
        ("relaxc/training/new/deeper/file.py", "relaxc/training/new"),
    ],
)
def test_a_file_counts_for_one_folder(file: str, folder: str) -> None:
    assert budgeted_folder(Path(file)) == folder


# --- the structure of the training loop


@cache
def syntax_trees(folder: Path) -> dict[str, ast.Module]:
    """Return the syntax tree of each Python file below `folder`, by its relative path."""
    return {path.relative_to(folder).as_posix(): ast.parse(path.read_text()) for path in sorted(folder.rglob("*.py"))}


def identifiers(tree: ast.Module) -> set[str]:
    """Return all names in the code, including imported modules. Strings and comments have no names."""
    nodes = [node for node in ast.walk(tree) if not isinstance(node, ast.Constant)]
    return {value for node in nodes for _, value in ast.iter_fields(node) if isinstance(value, str)}


def core_files_that_name(word: str) -> set[str]:
    """The core is the subfolders of relaxc/training/. Importing a module that hides the shards doesn't count."""
    core = {file: identifiers(tree) for file, tree in syntax_trees(TRAINING).items() if "/" in file}
    hide_shards = {"relaxc.training.state.sharding", "relaxc.adapters.internals.sharded_parameter"}
    return {file for file, names in core.items() if any(word in name.lower() for name in names - hide_shards)}


def misplaced_files_that_name_shards() -> set[str]:
    return {file for file in core_files_that_name("shard") if not file.startswith(HOMES_OF_SHARDS)}


def classes_of_training() -> list[ast.ClassDef]:
    trees = [*syntax_trees(TRAINING).values(), *syntax_trees(ROOT / "relaxc" / "elastic").values()]
    return [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def count_attributes(definition: ast.ClassDef) -> int:
    """Count the attributes that the class assigns to `self`."""
    names = set()
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                names.add(node.attr)
    return len(names)


def classes_with_many_attributes() -> dict[str, int]:
    return {each.name: count for each in classes_of_training() if (count := count_attributes(each)) > MAX_ATTRIBUTES}


def private_reads_of_layers() -> list[str]:
    """Return each use of a private attribute of a worker, or of the worker behind an `AttachedPlan`."""
    nodes = (node for folder in LAYERS for tree in syntax_trees(folder).values() for node in ast.walk(tree))
    texts = (ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute))
    return [text for text in texts if re.search(r"(worker|relaxed)\._[a-z]\w*$", text)]


def files_that_write_the_state() -> set[str]:
    trees = {file: tree for folder in (TRAINING, *LAYERS) for file, tree in syntax_trees(folder).items()}
    return {file for file, tree in trees.items() if STATE_WRITERS & identifiers(tree)}


def above(counts: dict[str, int], allowed: dict[str, int]) -> dict[str, int]:
    return {name: count for name, count in counts.items() if count > allowed.get(name, 0)}


def test_the_core_does_not_name_the_membership() -> None:
    assert not core_files_that_name("membership")


def test_shards_stay_in_the_model_the_setup_and_the_conversion_of_the_state() -> None:
    assert not misplaced_files_that_name_shards()


def test_no_class_of_training_has_too_many_attributes() -> None:
    assert not above(classes_with_many_attributes(), MAY_HAVE_MORE_ATTRIBUTES)


def test_the_layers_use_only_the_public_names_of_a_worker() -> None:
    assert not private_reads_of_layers()


def test_only_the_worker_replaces_the_state_of_a_plan() -> None:
    assert files_that_write_the_state() == {"state/loading.py", "worker/worker.py"}


def print_tables() -> None:
    counts = code_lines_by_folder()
    print(f"{'folder':32}{'budget':>8}{'lines':>8}{f'+{ROOM:.0%}':>8}")
    for folder in sorted(BUDGETS.keys() | counts.keys()):
        print(f"{folder:32}{BUDGETS.get(folder, 'none'):>8}{counts[folder]:8}{new_budget(counts[folder]):8}")
    print(f"{'all':32}{sum(BUDGETS.values()):8}{counts.total():8}\n")
    print(f"the budgets outside of MAY_GROW add up to {limited_sum()}, and MAX_SUM is {MAX_SUM}")
    print(f"over {MAX_ATTRIBUTES} attributes:", classes_with_many_attributes())


if __name__ == "__main__":
    print_tables()
