"""Building the runtime, with two small source files instead of runtime/*.cpp, which take a minute."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch
from waiting import HANG

from relaxc.base.torch_compat.versions import warn_if_torch_is_untested
from relaxc.build import cache, compiler, runtime_library
from relaxc.cli import main
from relaxc.errors import BuildError

pytestmark = pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")

BINDING = """
#include <Python.h>
#include "answer.h"
static PyObject* answer(PyObject*, PyObject*) { return PyLong_FromLong(the_answer()); }
static PyMethodDef methods[] = {{"answer", answer, METH_NOARGS, nullptr}, {nullptr, nullptr, 0, nullptr}};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "relaxc_runtime", nullptr, -1, methods};
PyMODINIT_FUNC PyInit_relaxc_runtime() { return PyModule_Create(&module); }
"""


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, root: Path) -> Path:
    folder = tmp_path / "runtime"
    (folder / "relaxrt").mkdir(parents=True)
    (folder / "answer.h").write_text("int the_answer();\n")
    (folder / "answer.cpp").write_text('#include "answer.h"\nint the_answer() { return 42; }\n')
    (folder / "binding.cpp").write_text(BINDING)
    monkeypatch.setattr(runtime_library.resources, "folder", lambda name: folder)
    return folder


@pytest.fixture
def unloaded() -> Iterator[None]:
    """Unload the real runtime during the test, and the small one after it."""
    real = sys.modules.pop(runtime_library.MODULE, None)
    yield
    sys.modules.pop(runtime_library.MODULE, None)
    if real:
        sys.modules[runtime_library.MODULE] = real


def test_the_runtime_is_built_once_and_loaded(sources: Path, unloaded: None) -> None:
    lines: list[str] = []
    path = runtime_library.build_runtime(lines.append)
    assert "once; takes about" in lines[0]
    assert lines[1:] == ["the runtime: 2 of 2 files are compiled"]
    assert runtime_library.build_runtime(lines.append) == path
    assert len(lines) == 2
    assert runtime_library.load_runtime(path).answer() == 42


def test_the_builder_and_a_waiter_count_the_compiled_files(sources: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The compiler of the second folder reads a named pipe, so the build lasts until the waiter has reported."""
    monkeypatch.setattr(cache, "REPORT_WAIT_AFTER", 0.05)
    (sources / "slow").mkdir()
    os.mkfifo(gate := sources / "slow" / "gate")
    (sources / "slow" / "slow.cpp").write_text("#include <slow/gate>\n")
    built, waited = SimpleQueue[str](), SimpleQueue[str]()
    with ThreadPoolExecutor(2) as pool:
        builder = pool.submit(runtime_library.build_runtime, built.put)
        try:
            assert "once; takes about" in built.get(timeout=HANG)
            assert built.get(timeout=HANG) == "the runtime: 2 of 3 files are compiled"
            waiter = pool.submit(runtime_library.build_runtime, waited.put)
            line = waited.get(timeout=HANG)
        finally:
            gate.write_text("")
        assert builder.result() == waiter.result()
    assert line.startswith("waiting for another process that builds the runtime")
    assert line.endswith(": 2 of 3 files are compiled")
    assert built.get_nowait() == "the runtime: 3 of 3 files are compiled"


def test_the_rank_that_builds_says_so(
    sources: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RANK", "6")
    monkeypatch.setenv("LOCAL_RANK", "2")
    runtime_library.build_runtime()
    assert capsys.readouterr().err.startswith("relaxc: rank 6 is building the runtime for torch ")


def test_the_digest_covers_only_included_headers(sources: Path) -> None:
    before = runtime_library.Sources.read().digest
    (sources / "relaxrt" / "kernel.h").write_text("// of generated kernels\n")
    assert runtime_library.Sources.read().digest == before
    (sources / "answer.h").write_text('#include "relaxrt/kernel.h"\nint the_answer();\n')
    included = runtime_library.Sources.read().digest
    (sources / "relaxrt" / "kernel.h").write_text("// changed\n")
    assert len({before, included, runtime_library.Sources.read().digest}) == 3


@pytest.mark.slow
def test_only_changed_folders_are_compiled_again(sources: Path, root: Path) -> None:
    (sources / "other").mkdir()
    (sources / "other" / "unchanged.cpp").write_text("int unchanged() { return 1; }\n")
    first = runtime_library.build_runtime(lambda line: None)
    (sources / "answer.cpp").write_text('#include "answer.h"\nint the_answer() { return 43; }\n')
    assert runtime_library.build_runtime(lambda line: None) != first
    objects = [p for p in (root / "objects").iterdir() if not p.name.startswith(".")]
    assert len(objects) == 3


def test_the_runtime_depends_on_torch(sources: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    here = runtime_library.runtime_identity()
    monkeypatch.setattr(torch, "__version__", "9.9.9")
    assert runtime_library.runtime_identity() != here


def test_a_cached_runtime_needs_no_compiler(sources: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    path = runtime_library.build_runtime(lambda line: None)
    monkeypatch.setenv("CXX", "/nonexistent/g++")
    assert runtime_library.build_runtime() == path
    (sources / "answer.h").write_text("int the_answer();  // changed\n")
    with pytest.raises(BuildError) as caught:
        runtime_library.build_runtime()
    assert caught.value.code == "RX0501"


def test_a_plans_runtime_is_used_only_with_its_torch(sources: Path, tmp_path: Path) -> None:
    assert runtime_library.carried_runtime(tmp_path) is None
    (tmp_path / runtime_library.carried_name("0" * 24)).write_bytes(b"another torch's")
    assert runtime_library.carried_runtime(tmp_path) is None
    mine = tmp_path / runtime_library.carried_name(runtime_library.runtime_identity())
    mine.write_bytes(b"mine")
    assert runtime_library.carried_runtime(tmp_path) == mine


def test_the_message_names_the_file_that_fails_and_a_log(sources: Path, root: Path) -> None:
    (sources / "answer.cpp").write_text("int the_answer() { return unknown; }\n")
    with pytest.raises(BuildError, match=r"answer\.cpp:1:\d+: error:") as caught:
        runtime_library.build_runtime(lambda line: None)
    assert Path((caught.value.help or "").removeprefix("the log is ")).is_file()


def test_a_library_that_does_not_load(tmp_path: Path, unloaded: None) -> None:
    path = tmp_path / "relaxc_runtime.so"
    path.write_bytes(b"not a library")
    with pytest.raises(BuildError, match="does not load") as caught:
        runtime_library.load_runtime(path)
    assert caught.value.code == "RX0507"
    assert runtime_library.MODULE not in sys.modules


def test_the_remedy_for_a_runtime_of_a_newer_compiler_is_not_the_same_build_again() -> None:
    reason = "/lib/libstdc++.so.6: version `CXXABI_1.3.15' not found (required by relaxc_runtime.so)"
    help = runtime_library.load_error(Path("entry", runtime_library.LIBRARY), reason).help
    assert "LD_LIBRARY_PATH" in help and "CXX" in help and "delete the folder entry" in help


def compile_with_runtime(folder: Path) -> int:
    return main.status(["compile", "allreduce", "--carry-runtime", "-o", str(folder / "plan")])


def test_no_python_headers(
    root: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    without_headers = SimpleNamespace(**vars(sysconfig) | {"get_path": lambda name: str(tmp_path)})
    monkeypatch.setattr(runtime_library, "sysconfig", without_headers)
    assert compile_with_runtime(tmp_path) == 1
    said = capsys.readouterr().err
    assert "error[RX0506]: the headers of Python" in said and f"no Python.h in {tmp_path}" in said
    assert f"python{sysconfig.get_python_version()}-dev" in said


@pytest.mark.parametrize(
    ("module", "message"),
    [
        ("raise ModuleNotFoundError(name='torch')", "not installed"),
        ("raise OSError('libc10.so: cannot open')", "does not load: libc10"),
    ],
)
def test_no_torch_or_a_broken_one(tmp_path: Path, module: str, message: str) -> None:
    (tmp_path / "torch.py").write_text(module)
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r})\nimport relaxc\nrelaxc.load('plan')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "BuildError: RX0502" in done.stderr
    assert message in done.stderr


@pytest.mark.parametrize("header", runtime_library.HEADERS)
def test_the_headers_of_condas_torch_are_in_its_environment(
    header: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "lib" / "python3.13" / "site-packages" / "torch"
    for name in runtime_library.HEADERS:
        path = (tmp_path if name == header else package) / name
        path.parent.mkdir(parents=True)
        path.touch()
    monkeypatch.setattr("torch.__path__", [str(package)])
    flags = runtime_library.torch_flags()
    assert f"-isystem{tmp_path}/include" in flags.includes and f"-L{tmp_path}/lib" in flags.link


def test_a_torch_that_is_too_old_is_refused(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for version in ("2.15.0+cu130", "2.16.0a0+git1234", "3.0"):
        monkeypatch.setattr("torch.__version__", version)
        assert runtime_library.torch_flags().version == version
    monkeypatch.setattr("torch.__version__", "2.14.1+cu130")
    assert compile_with_runtime(tmp_path) == 1
    assert "error[RX0569]: torch 2.14.1+cu130 is installed" in capsys.readouterr().err


@pytest.mark.parametrize(("version", "lines"), [("2.16.1+cu130", 0), ("2.17.0a0+git1234", 1), ("3.0", 1)])
def test_a_newer_torch_gets_one_warning(caplog: pytest.LogCaptureFixture, version: str, lines: int) -> None:
    for _ in range(2):
        warn_if_torch_is_untested(version)
    assert caplog.text.count(f"but not with {version}") == lines


def test_the_cxx_standard_is_that_of_torch() -> None:
    standard = re.search(r"C\+\+ Version: 20(\d\d)", torch.__config__.show())
    assert standard is not None and f"-std=c++{standard[1]}" in runtime_library.torch_flags().defines


def test_an_example_in_torch_does_not_set_the_cxx_standard(tmp_path: Path) -> None:
    (tmp_path / "utils").mkdir()
    (tmp_path / "utils" / "cpp_extension.py").write_text("'>>> -std=c++20'\ncxx = '-std=c++17'\nnvcc = '-std=c++17'")
    assert runtime_library._cxx_standard(tmp_path) == "c++17"


def test_the_flags_are_found_without_a_call_that_initializes_cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch.__config__, "show")
    runtime_library.torch_flags()


@pytest.mark.parametrize(("version", "flags"), [("gcc 12.2.0", ["-fopenmp"]), ("clang 15.0.6", [])])
def test_openmp_is_used_with_gcc_only(version: str, flags: list[str]) -> None:
    assert runtime_library.openmp_flags(compiler.Compiler(("c++",), version, compiler.this_cpu())) == flags


def test_parallel_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.process_cpu_count", lambda: 8)
    assert runtime_library.parallel_jobs(3) == 3
    assert runtime_library.parallel_jobs(20) == 8
    monkeypatch.setenv("MAX_JOBS", "1")
    assert runtime_library.parallel_jobs(20) == 1


def test_the_compiler_is_that_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "g++")
    assert compiler.find().command == ("g++",)


def test_only_local_rank_0_prints_progress(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("LOCAL_RANK", "1")
    runtime_library.on_stderr("hello")
    assert capsys.readouterr().err == ""
    monkeypatch.setenv("LOCAL_RANK", "0")
    runtime_library.on_stderr("hello")
    assert capsys.readouterr().err == "relaxc: hello\n"
