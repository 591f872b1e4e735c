import ctypes
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from relaxc.build import compiler, kernels
from relaxc.build.compiler import Cpu
from relaxc.errors import BuildError

pytestmark = pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")

SOURCE = '#include "relaxrt/abi.h"\nextern "C" int answer() { return int(sizeof(relaxrt_call) > 0) * 42; }\n'


def test_builds_and_loads(root: Path) -> None:
    library = kernels.build_kernels(SOURCE)
    assert library.is_relative_to(root)
    assert ctypes.CDLL(str(library)).answer() == 42
    assert kernels.build_kernels(SOURCE) == library
    assert kernels.build_kernels(SOURCE + "\n") != library


def test_sources_that_differ_in_comments_share_a_build(root: Path) -> None:
    assert kernels.build_kernels(f"//   a = 1\n{SOURCE}") == kernels.build_kernels(f"//   b = 1\n{SOURCE}")


@pytest.mark.parametrize(("version", "gets_it"), [("gcc 12.2.0", True), ("clang 14.0.6", False)])
def test_only_gcc_gets_its_own_flag(root: Path, monkeypatch: pytest.MonkeyPatch, version: str, gets_it: bool) -> None:
    """`make test-versions` builds with a real clang, which refuses the flag."""
    given: list[str] = []
    monkeypatch.setattr(kernels, "find", lambda: replace(compiler.find(), version=version))
    monkeypatch.setattr(kernels, "compile_file", lambda _, arguments, *rest: given.extend(arguments))
    kernels.build_kernels(SOURCE)
    assert ("-fno-loop-unroll-and-jam" in given) == gets_it


def test_the_entry_depends_on_cpu_and_compiler(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    here = compiler.find()
    library = kernels.build_kernels(SOURCE)
    for other in (replace(here, cpu=Cpu("x86_64", frozenset({"avx99"}))), replace(here, version="gcc 99")):
        monkeypatch.setattr(kernels, "find", lambda other=other: other)
        assert kernels.build_kernels(SOURCE) != library


def test_unoptimized_kernels_have_their_own_entry(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a run after the tests, or a host without a compiler, would train with slow kernels."""
    monkeypatch.setenv("RELAXC_OPTIMIZE", "0")
    assert "-O0" in compiler.kernel_flags() and "-O3" not in compiler.kernel_flags()
    unoptimized = kernels.build_kernels(SOURCE)
    monkeypatch.delenv("RELAXC_OPTIMIZE")
    assert "-O3" in compiler.kernel_flags() and kernels.find_cached_kernels(SOURCE) is None
    assert kernels.build_kernels(SOURCE) != unoptimized


def test_without_a_compiler_the_cache_serves_the_libraries_that_this_cpu_can_run(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library, for_other_cpu = kernels.build_kernels(SOURCE), SOURCE + "\n"
    with monkeypatch.context() as patches:
        patches.setattr(kernels, "find", lambda: replace(compiler.find(), cpu=Cpu("x86_64", frozenset({"avx99"}))))
        kernels.build_kernels(for_other_cpu)
    monkeypatch.setenv("CXX", "false")
    assert kernels.build_kernels(SOURCE) == library
    with pytest.raises(BuildError, match="RX0501"):
        kernels.build_kernels(for_other_cpu)


def test_the_entry_depends_on_the_headers(root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    library = kernels.build_kernels(SOURCE)
    copy = tmp_path / "runtime"
    shutil.copytree(kernels.resources.folder("runtime") / "relaxrt", copy / "relaxrt")
    (copy / "relaxrt" / "abi.h").open("a").write("// changed\n")
    monkeypatch.setattr(kernels.resources, "folder", lambda name: copy)
    assert kernels.build_kernels(SOURCE) != library


def test_the_message_names_the_line_and_a_log_that_is_kept(root: Path) -> None:
    with pytest.raises(BuildError, match=r"kernels\.cpp:1:\d+: error:") as caught:
        kernels.build_kernels("int f( {\n")
    log = Path((caught.value.help or "").removeprefix("the log is "))
    assert log.is_relative_to(root)
    assert "kernels.cpp:1" in log.read_text()
