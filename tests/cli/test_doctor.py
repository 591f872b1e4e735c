import subprocess
import sys
from pathlib import Path

import pytest

from relaxc.build import cache, runtime_library
from relaxc.cli import doctor
from relaxc.cli.doctor import examine
from relaxc.cli.finding import Finding, Level


def by_name() -> dict[str, Finding]:
    return {finding.name: finding for finding in examine()}


@pytest.mark.slow
def test_this_machine(own_cache: Path) -> None:
    found = by_name()
    for name in ("python", "relaxc", "torch", "torch.distributed", "cache", "lark", "jinja2"):
        assert found[name].level is Level.OK, found[name]
    assert "gloo" in found["torch.distributed"].detail
    assert str(own_cache) in found["cache"].detail
    assert found["runtime"].level is Level.WARN


@pytest.mark.usefixtures("own_cache")
def test_a_runtime_that_does_not_load_is_not_ok() -> None:
    def build(folder: Path) -> None:
        (folder / runtime_library.LIBRARY).write_bytes(b"not a library")

    entry = cache.get_or_build(runtime_library.KIND, runtime_library.runtime_identity(), build, what="", report=print)
    found = by_name()
    assert found["torch"].level is Level.OK and found["runtime"].level is Level.MISSING
    assert "does not load" in found["runtime"].detail and f"delete the folder {entry}" in found["runtime"].help


def test_every_problem_comes_with_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The compiler, torch and the home directory are missing, and the cache is not writable."""
    (tmp_path / "torch.py").write_text("raise ModuleNotFoundError(name='torch')")
    (tmp_path / "cache").write_text("")
    for name in ("HOME", "CXX", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(doctor.sysconfig, "get_path", lambda name: str(tmp_path))
    found = by_name()
    for name in ("C++ compiler", "torch", "Python.h"):
        assert found[name].level is Level.MISSING, found[name]
    assert "not installed" in found["torch"].detail
    assert found["cache"].level is Level.WARN
    assert found["emulated hosts"].level is Level.WARN
    assert all(finding.help for finding in found.values() if finding.level is not Level.OK)


@pytest.mark.slow
@pytest.mark.usefixtures("own_cache")
def test_the_table_is_printed() -> None:
    done = subprocess.run(
        [sys.executable, "-c", "from relaxc.cli.doctor import doctor; doctor()"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "python" in done.stdout
    assert "runtime: the first run with a plan builds it" in done.stdout and "empty" in done.stdout
