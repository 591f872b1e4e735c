"""relaxc/build/native.pyi describes the compiled C++ module."""

import ast
import re
from pathlib import Path

import pytest

from relaxc.build import native
from relaxc.build.runtime_library import load_runtime

STUB = Path(native.__file__).with_suffix(".pyi")
ABOUT_PYBIND = re.compile(r"metaclass differs|disjoint base|_pybind11_conduit|__init__ is inconsistent")
"""Findings of stubtest that hold for every class of pybind11."""


@pytest.mark.slow
def test_stubtest_finds_the_same_classes_and_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stubtest = pytest.importorskip("mypy.stubtest")
    name = load_runtime().__name__
    (tmp_path / f"{name}.pyi").write_text(STUB.read_text())
    options = stubtest.Options()
    options.incremental, options.ignore_missing_imports = False, True
    options.python_executable = None  # hides torch, whose types would take a minute to read
    monkeypatch.chdir(tmp_path)
    stubtest.build_stubs([name], options)
    findings = [error.get_description(concise=True) for error in stubtest.test_module(name)]
    assert not [finding for finding in findings if not ABOUT_PYBIND.search(finding)]


def test_the_stub_has_the_parameters_of_each_method() -> None:
    """stubtest can't read the signatures of pybind11, which are only in the docstrings."""
    for owner in (node for node in ast.parse(STUB.read_text()).body if isinstance(node, ast.ClassDef)):
        methods: dict[str, list[list[str]]] = {}
        for method in (node for node in owner.body if isinstance(node, ast.FunctionDef)):
            if "property" not in map(ast.unparse, method.decorator_list):
                unnamed = [f"arg{n}" for n in range(sum(a.arg != "self" for a in method.args.posonlyargs))]
                methods.setdefault(method.name, []).append(
                    unnamed + [a.arg for a in method.args.args if a.arg != "self"]
                )
        for name, overloads in methods.items() if not owner.decorator_list else ():
            signatures = re.findall(rf"{name}(\(.+)\) ->", getattr(getattr(native, owner.name), name).__doc__)
            found = [re.findall(r"(?:^\(|, )(?!self:)(\w+): ", text) for text in signatures]
            assert found == overloads, f"{owner.name}.{name}"
