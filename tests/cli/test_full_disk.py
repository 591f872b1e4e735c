"""Each command that writes names a full disk, and leaves no empty file."""

import subprocess
import sys
from pathlib import Path

import pytest
from full_disk import full_disk
from sample_plans import profile_of

from relaxc.cli import model_options
from relaxc.cli.main import status

SPEC = "relax   gradients\n"
PREDICT = "explain allreduce --model mine:model --computation 0.06 --network 1Gbps --workers 2"
SIMULATE = "simulate allreduce --task quadratic --workers 2 --iterations 2"


@pytest.mark.parametrize(
    "command",
    [
        "new mine",
        "compile allreduce -o plan",
        "format --write own.relax",
        f"{PREDICT} --html report.html",
        f"{PREDICT} --trace trace.json",
        f"{SIMULATE} -o curves.json",
    ],
)
def test_a_command_leaves_no_file_and_works_once_there_is_space(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(model_options, "profile_of", lambda *_, **__: profile_of([1000], forward=0.02, backward=0.04))
    Path("own.relax").write_text(SPEC)
    with full_disk(tmp_path):
        assert status(command.split()) in (1, 2)
    assert "no space left on device" in capsys.readouterr().err.lower()
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"own.relax": SPEC}
    assert status(command.split()) == 0


def test_a_link_is_not_removed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (link := tmp_path / "curves.json").symlink_to(tmp_path / "elsewhere.json")
    with full_disk(tmp_path):
        assert status([*SIMULATE.split(), "-o", str(link)]) == 2
    assert "no space left on device" in capsys.readouterr().err
    assert link.is_symlink()


@pytest.mark.parametrize("command", ["explain allreduce", "format allreduce", "specs", "--help"])
def test_standard_output(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    with Path("/dev/full").open("w") as full:
        arguments = [sys.executable, "-m", "relaxc", *command.split()]
        done = subprocess.run(arguments, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "relaxc: can't write the output: no space left on device\n")
