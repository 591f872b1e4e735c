"""The name of a file or folder keeps its meaning in printed Python, printed commands, plots and progress bars."""

import ast
import os
import re
import shlex
from pathlib import Path

import pytest

import relaxc
from relaxc.api import open_spec
from relaxc.cli.main import status
from relaxc.errors import BuildError

FOLDERS = ['my "plan"', "it's $HOME; a\\new plan"]
SIMULATE = ["--task", "quadratic", "--workers", "2", "--iterations", "2"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def command_in(text: str) -> list[str]:
    return shlex.split(re.findall("`(relaxc compile .*?)`", text)[0])


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_python_that_embeds_a_plan(folder: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["compile", "allreduce", "-o", folder]) == 0
    (statement,) = ast.parse(capsys.readouterr().out.splitlines()[-1].strip()).body
    assert ast.literal_eval(statement.value.keywords[0].value) == folder


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_command_that_repairs_a_plan(folder: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["compile", "allreduce", "-o", folder]) == 0
    Path(folder, "manifest.json").unlink()
    assert status(["run", "--spec", f"./{folder}", "--", "true"]) == 1
    assert command_in(capsys.readouterr().err)[3:] == ["-o", folder]


def test_the_command_for_a_missing_plan() -> None:
    with pytest.raises(BuildError) as caught:
        open_spec(Path(FOLDERS[0]))
    assert command_in(str(caught.value))[3:] == ["-o", FOLDERS[0]]


@pytest.mark.parametrize("name", FOLDERS)
def test_the_advice_for_a_file_in_place_of_a_plan(name: str) -> None:
    Path(name).touch()
    with pytest.raises(BuildError) as caught:
        relaxc.load(name)
    assert command_in(str(caught.value))[2] == name
    assert ast.literal_eval(re.findall(r"relaxc\.compile\((.*)\) or", str(caught.value))[0]) == name


@pytest.mark.slow
@pytest.mark.parametrize("name", ["$5 or 10% $6", "_draft"])
def test_the_legend_of_a_plot(name: str) -> None:
    matplotlib = pytest.importorskip("matplotlib")
    Path(f"{name}.relax").write_text("compress=8bit")
    with matplotlib.rc_context({"svg.fonttype": "none"}):  # Letters stay text, and don't become outlines.
        assert status(["simulate", f"./{name}.relax", *SIMULATE, "-o", "curves.svg"]) == 0
    assert f">{name}</text>" in Path("curves.svg").read_text().partition('id="legend_1"')[2]


def test_a_progress_bar() -> None:
    assert status(["simulate", "relax gradients  # [/draft]", *SIMULATE]) == 0


def test_a_name_that_is_not_utf_8() -> None:
    name = os.fsdecode(b"caf\xe9.relax")
    Path(name).write_text("relax gradients")
    assert relaxc.compile(name).manifest.spec == "caf?.relax"
    assert status(["simulate", name, *SIMULATE, "-o", "curves.json"]) == 0
    assert '"caf?"' in Path("curves.json").read_text()
