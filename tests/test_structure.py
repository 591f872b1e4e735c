"""Rules for the structure of the training loop, checked on its sources (see "Structure" in CONTRIBUTING.md)."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

HOMES_OF_SHARDS = ("model/", "setup/", "state/sharding.py")
"""The rest of the core works on flat local tensors, and need not know that they are shards."""

STATE_WRITERS = {"load_state", "reset_state"}
"""The functions that replace the state of a plan. Only `Worker` calls them."""

ROOT = Path(__file__).resolve().parent.parent
TRAINING = ROOT / "relaxc" / "training"
LAYERS = [ROOT / "relaxc" / name for name in ("choice", "adapters", "elastic")]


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


def private_reads_of_layers() -> list[str]:
    """Return each use of a private attribute of a worker, or of the worker behind an `AttachedPlan`."""
    nodes = (node for folder in LAYERS for tree in syntax_trees(folder).values() for node in ast.walk(tree))
    texts = (ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute))
    return [text for text in texts if re.search(r"(worker|relaxed)\._[a-z]\w*$", text)]


def files_that_write_the_state() -> set[str]:
    trees = {file: tree for folder in (TRAINING, *LAYERS) for file, tree in syntax_trees(folder).items()}
    return {file for file, tree in trees.items() if STATE_WRITERS & identifiers(tree)}


def test_the_core_does_not_name_the_membership() -> None:
    assert not core_files_that_name("membership")


def test_shards_stay_in_the_model_the_setup_and_the_conversion_of_the_state() -> None:
    assert not misplaced_files_that_name_shards()


def test_the_layers_use_only_the_public_names_of_a_worker() -> None:
    assert not private_reads_of_layers()


def test_only_the_worker_replaces_the_state_of_a_plan() -> None:
    assert files_that_write_the_state() == {"state/loading.py", "worker/worker.py"}
