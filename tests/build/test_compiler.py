import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from relaxc.build import compiler
from relaxc.errors import BuildError

require_compiler = pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")


def script(path: Path, body: str) -> Path:
    path.write_text(f"#!{sys.executable}\n{body}\n")
    path.chmod(0o755)
    return path


@require_compiler
def test_finds_gcc_and_the_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CXX", raising=False)
    found = compiler.find()
    assert found.version.startswith("gcc ")
    assert found.cpu.architecture == compiler.cpu_from_system().architecture


@require_compiler
def test_this_machine_has_all_instructions_that_the_compiler_uses() -> None:
    """Flags from the compiler and from /proc/cpuinfo have equal names. Otherwise a new plan would not run here."""
    assert compiler.missing_instructions(compiler.find().cpu, compiler.cpu_from_system()) == ()
    assert compiler.missing_flags(str(compiler.find().cpu)) == ()


def test_an_error_without_a_compiler(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BuildError, match="no C\\+\\+ compiler") as caught:
        compiler.find()
    assert caught.value.code == "RX0501"
    assert "g++" in (caught.value.help or "")
    assert compiler.this_cpu() == compiler.cpu_from_system()


@pytest.mark.parametrize("text", ["/nonexistent/g++", "true", "false"])
def test_the_error_names_a_cxx_that_does_not_work(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("CXX", text)
    with pytest.raises(BuildError, match=text) as caught:
        compiler.find()
    assert "unset" in (caught.value.help or "")


@require_compiler
def test_cxx_may_have_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "env g++")
    assert compiler.find().command == ("env", "g++")


def test_the_next_compiler_is_used_if_gpp_does_not_work(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    script(tmp_path / "g++", "raise SystemExit(1)")
    answer = '#define __cplusplus 201703L\\n#define __clang__ 1\\n#define __VERSION__ \\"14\\"\\n#define __x86_64__ 1'
    script(tmp_path / "clang++", f'print("{answer}")')
    assert compiler.find().version == "clang 14"


def test_unknown_flags_and_architectures_are_missing() -> None:
    here = compiler.cpu_from_system()
    assert compiler.missing_flags(f"{here.architecture} avx99") == ("avx99",)
    assert compiler.missing_flags("vax") == ("vax",)


def compile_error(tmp_path: Path, body: str) -> BuildError:
    tool = compiler.Compiler((str(script(tmp_path / "cc", body)),), "gcc 0", compiler.cpu_from_system())
    with pytest.raises(BuildError) as caught:
        compiler.compile_file(tool, ["a.cpp"], tmp_path, tmp_path / "logs" / "a.log")
    return caught.value


def test_the_message_has_the_first_error_and_the_log(tmp_path: Path) -> None:
    script = "import sys; sys.exit('In file included\\na.cpp:1:2: error: no such thing\\na.cpp:9:9: error: another')"
    error = compile_error(tmp_path, script)
    assert error.message == "gcc 0 failed: a.cpp:1:2: error: no such thing"
    assert str(tmp_path / "logs" / "a.log") in (error.help or "")
    assert "another" in (tmp_path / "logs" / "a.log").read_text()


def test_a_full_disk_and_a_killed_compiler_get_their_own_advice(tmp_path: Path) -> None:
    assert "free some disk" in (
        compile_error(tmp_path, "import sys; sys.exit('error: No space left on device')").help or ""
    )
    assert "MAX_JOBS=1" in (compile_error(tmp_path, "import os; os.kill(os.getpid(), 9)").help or "")


def test_the_message_of_a_failure_without_output(tmp_path: Path) -> None:
    assert (
        compile_error(tmp_path, "raise SystemExit(3)").message
        == "gcc 0 failed: it ended with status 3 and without output"
    )


def test_max_jobs_limits_the_compilers_of_all_builds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAX_JOBS", "1")
    fails_beside_another = ("sh", "-ec", "mkdir running; sleep 0.05; rmdir running")
    fake = compiler.Compiler(fails_beside_another, "fake", compiler.cpu_from_system())
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: compiler.compile_file(fake, [], tmp_path, tmp_path / "log"), range(3)))
