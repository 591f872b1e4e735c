"""A spec or an edge file above its limit is refused on every path, but a stored plan still opens."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import relaxc
from relaxc.base.resources import PLAN_LISTING
from relaxc.build.cache import write_listing
from relaxc.cli.main import status
from relaxc.errors import RelaxError

AT_THE_LIMIT = "relax gradients\n\n#".ljust(99_999, "-") + "\n"
TOO_LARGE = "larger than the limit of 100,000 bytes"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", ["check", "format --write", "compile", "explain", "new mine --from"])
def test_the_file_of_a_spec(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("own.relax").write_text(AT_THE_LIMIT + "-")
    assert status([*command.split(), "own.relax"]) == 2
    assert capsys.readouterr().err == f"relaxc: can't read 'own.relax': the file is {TOO_LARGE}\n"
    Path("own.relax").write_text(AT_THE_LIMIT)
    assert status([*command.split(), "own.relax"]) == 0


def test_format_does_not_push_a_spec_over_the_limit(capsys: pytest.CaptureFixture[str]) -> None:
    Path("own.relax").write_text(text := "relax gradients{delay=1}\n#".ljust(100_000, "-"))
    assert status(["format", "--write", "own.relax"]) == 1
    assert "own.relax after formatting" in capsys.readouterr().err
    assert Path("own.relax").read_text() == text


def test_a_checkpoint_is_not_parsed(capsys: pytest.CaptureFixture[str]) -> None:
    Path("model.pt").write_bytes(os.urandom(1_000_000))
    assert status(["check", "model.pt"]) == 2
    assert TOO_LARGE in capsys.readouterr().err


@pytest.mark.parametrize("spec", ["/dev/zero", "- < /dev/zero", "./plan", "'topology=edges(\"huge\")'"])
def test_input_that_exceeds_the_memory(spec: str) -> None:
    assert status(["compile", "allreduce", "-o", "plan"]) == 0
    for path in (Path("plan/spec.relax"), Path("huge")):
        path.touch()
        os.truncate(path, 1 << 32)  # a sparse file
    command = ["sh", "-c", f'ulimit -v 1000000; exec "$0" -m relaxc check {spec}', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode in (1, 2) and "larger than the limit of" in done.stderr


def test_a_text_is_measured_in_bytes() -> None:
    with pytest.raises(RelaxError, match=f"RX0007.*{TOO_LARGE}"):
        relaxc.compile("relax gradients # " + "ü" * 50_000)


def test_the_value_of_a_setting(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", "param d = 1  relax gradients { delay = d }", "--set", "d=1 #" + "-" * 100_000]) == 1
    assert TOO_LARGE in capsys.readouterr().err


def test_an_edge_file(capsys: pytest.CaptureFixture[str]) -> None:
    Path("links").write_text("0 1 #".ljust(10_000_000, "-"))
    assert status(["check", 'topology=edges("links")']) == 0
    Path("links").write_text("0 1 #".ljust(10_000_001, "-"))
    assert status(["check", 'topology=edges("links")']) == 1
    assert "larger than the limit of 10,000,000 bytes" in capsys.readouterr().err
    assert status(["new", "mine", "--from", 'topology=edges("links")']) == 1
    assert "larger than the limit" in capsys.readouterr().err and not Path("mine.relax").exists()


def test_a_stored_plan_with_a_larger_spec_opens() -> None:
    assert status(["compile", "allreduce", "-o", "plan"]) == 0
    manifest = json.loads(Path("plan/manifest.json").read_text())
    Path("plan/manifest.json").write_text(json.dumps(manifest | {"format": 22, "files": None}))
    Path("plan/spec.relax").write_text(AT_THE_LIMIT + "# a comment\n" * 10_000)
    write_listing(Path("plan"), PLAN_LISTING)
    assert relaxc.load("plan").manifest.hash == relaxc.compile("relax gradients").manifest.hash
    assert status(["explain", "./plan"]) == 0
