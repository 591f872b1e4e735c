"""A spec keeps its graph wherever relaxc copies it, and no copy replaces a file of the user."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

import relaxc
from relaxc.cli.main import status
from relaxc.errors import RelaxError
from relaxc.integrations.ddp.wrapper import plan_of

RING = [[0, 1], [1, 2], [2, 3], [3, 0]]


@pytest.fixture(autouse=True)
def spec_and_decoy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("specs").mkdir()
    Path("specs/g.relax").write_text('relax weights { topology = edges("links.txt") }\n')
    Path("specs/links.txt").write_text("# Zürich\n0 1\n1 2\n2 3\n3 0\n", encoding="utf-8")
    Path("links.txt").write_text("0 1\n1 2\n2 3\n")


def graph_of(plan: relaxc.Plan) -> list[list[int]]:
    (exchange,) = plan.manifest.exchanges
    return exchange.topology[1]


@pytest.mark.parametrize("spec", ["./plan", "plan/spec.relax"])
def test_a_plan_compiles_again_without_the_folder_of_its_spec(spec: str) -> None:
    assert status(["compile", "specs/g.relax", "-o", "plan"]) == 0
    shutil.rmtree("specs")
    shutil.copy("links.txt", "plan")
    assert graph_of(relaxc.compile(spec)) == RING


@pytest.mark.parametrize("origin", ["specs/g.relax", "./plan"])
def test_new_copies_the_edge_files(origin: str) -> None:
    assert status(["compile", "specs/g.relax", "-o", "plan"]) == 0
    assert status(["new", "mine", "--from", origin]) == 0
    shutil.rmtree("specs")
    assert graph_of(relaxc.compile("mine.relax")) == RING


def test_a_comment_in_latin_1_does_no_harm_in_a_plan_or_a_copy() -> None:
    Path("specs/links.txt").write_text("# Zürich\n0 1\n1 2  # Genève\n2 3\n3 0\n", encoding="latin-1")
    assert status(["compile", "specs/g.relax", "-o", "plan"]) == 0
    assert status(["new", "mine", "--from", "specs/g.relax"]) == status(["new", "yours", "--from", "./plan"]) == 0
    for spec in ("specs/g.relax", "./plan", "mine.relax", "yours.relax"):
        assert graph_of(relaxc.compile(spec)) == RING


@pytest.mark.parametrize(
    ("command", "copy"), [("compile u.relax -o plan", "plan/spec.relax"), ("new mine --from u.relax", "mine.relax")]
)
def test_a_copy_is_utf_8_in_any_locale(command: str, copy: str, own_cache: Path) -> None:
    Path("u.relax").write_text("# Zürich\nrelax gradients\n", encoding="utf-8")
    ascii_only = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    subprocess.run([sys.executable, "-m", "relaxc", *command.split()], env=ascii_only, check=True)
    assert Path(copy).read_bytes() == Path("u.relax").read_bytes()


def test_new_writes_nothing_if_one_of_its_files_exists() -> None:
    Path("mine.edges1.txt").write_text("my own")
    assert status(["new", "mine", "--from", "specs/g.relax"]) != 0
    assert Path("mine.edges1.txt").read_text() == "my own"
    assert not Path("mine.relax").exists()


def plan_on_another_host(capfd: pytest.CaptureFixture[str]) -> relaxc.Plan:
    program = "import json, os; print(json.dumps({k: v for k, v in os.environ.items() if 'RELAXC' in k}))"
    assert status(["run", "--spec", "specs/g.relax", "--", sys.executable, "-c", program]) == 0
    with patch.dict(os.environ, json.loads(capfd.readouterr().out), RELAXC_SPEC="/on/another/machine"):
        return plan_of(None, None)


def test_a_host_without_the_cache_of_the_launcher_gets_the_graph(capfd: pytest.CaptureFixture[str]) -> None:
    assert graph_of(plan_on_another_host(capfd)) == RING


def test_such_a_host_refuses_a_file_that_is_too_large_for_the_environment(capfd: pytest.CaptureFixture[str]) -> None:
    with Path("specs/links.txt").open("a") as file:
        file.write("# a comment\n" * 20_000)
    with pytest.raises(RelaxError, match=r"(?s)RX0213.*copy the plan to each host"):
        plan_on_another_host(capfd)


@pytest.mark.parametrize("file", ["checkpoint.pt", "program.relax/checkpoint.pt"])
@pytest.mark.parametrize("is_damaged", [False, True])
def test_compile_keeps_the_files_of_a_user_in_a_plan(file: str, is_damaged: bool) -> None:
    assert status(["compile", "allreduce", "-o", "plan"]) == 0
    Path("plan/program.relax").unlink()
    Path("plan", file).parent.mkdir(exist_ok=True)
    Path("plan", file).write_text("weights")
    if is_damaged:
        Path("plan/relaxc-plan.json").write_text("<<<<<<< HEAD\n")
    assert status(["compile", "allreduce", "-o", "plan"]) != 0
    assert Path("plan", file).read_text() == "weights"


def test_a_setting_may_give_a_plan_another_file() -> None:
    Path("specs/g.relax").write_text('param file = "links.txt"\nrelax weights { topology = edges(file) }\n')
    assert status(["compile", "specs/g.relax", "-o", "plan"]) == 0
    assert graph_of(relaxc.compile("./plan", settings={"file": f'"{Path("links.txt").absolute()}"'})) == RING[:3]


def test_new_copies_a_spec_with_a_mistake_that_has_no_edge_file() -> None:
    assert status(["new", "mine", "--from", "relax gradients { compress = 7bit } # no edges(here)"]) == 0


@pytest.mark.parametrize("row", ["0,,1", "0;;1", '"0","","1"'])
def test_an_empty_cell_moves_no_number_into_another_column(row: str) -> None:
    Path("specs/links.txt").write_text(f"from,to,weight\n{row}\n")
    with pytest.raises(RelaxError, match=r"line 2 .* is empty"):
        relaxc.compile("specs/g.relax")
