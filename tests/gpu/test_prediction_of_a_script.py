"""`relaxc predict` times a script on a GPU with events."""

import sys
from pathlib import Path

import pytest
from folders import DDP_SCRIPTS

from relaxc.cli.main import status

SCRIPT = DDP_SCRIPTS / "to_predict.py"
PREDICT = ["predict", "--network", "1Mbps", "--hosts", "2"]


def test_a_script_on_a_gpu_is_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DEVICE", "cuda")
    assert status([*PREDICT, "--offload", "--", sys.executable, str(SCRIPT)]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "1 process on cuda" in output and "with offload" in output
    assert "with `relaxc run --offload" in output


def test_a_script_that_moves_to_a_side_stream_gets_no_prediction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert status([*PREDICT, "--", "DEVICE=cuda", "HABITS=side_stream", sys.executable, str(SCRIPT)]) == 1
    assert "the script trains on a side stream" in capsys.readouterr().err
