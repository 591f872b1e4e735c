"""`relaxc specs` and `relaxc new`: the library as a place to start from."""

import re
from pathlib import Path

import pytest
from cases import one_in

from relaxc.cli.main import status
from relaxc.compiler.spec import library
from relaxc.predict.families import Family
from relaxc.predict.ranking import RECOMMENDED


def test_a_summary_is_the_first_sentence_without_its_source() -> None:
    text = (
        "# Local SGD: all train alone\n# for a while (Stich et al. 2019). Pays often.\nrelax gradients\n# more. text\n"
    )
    assert library.summary(text) == "Local SGD: all train alone for a while"


def test_specs_lists_the_recommended_specs_and_then_the_families(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["specs"]) == 0
    *sections, _hint = (text.splitlines() for text in re.split(r"\n *\n", capsys.readouterr().out))
    groups = {heading: dict(row.strip().split(maxsplit=1) for row in rows) for heading, *rows in sections}
    assert list(groups) == ["Recommended", *(family.value for family in Family)]
    assert tuple(groups["Recommended"]) == RECOMMENDED
    assert sorted(name for group in groups.values() for name in group) == list(library.specs())
    assert groups["Asynchronous"]["swarm"].endswith("(Nadiradze et al. 2021)")
    assert groups["Compressed"]["topk"].endswith("(Aji and Heafield 2017)")
    assert "random tenth" in groups["Local steps"]["loscar"] and "moment" in groups["Local steps"]["des_loc"]


@pytest.mark.parametrize("origin", one_in(5, library.specs()))
def test_a_copy_passes_check_under_its_new_name(
    origin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert status(["new", "mine", "--from", origin]) == 0
    text = (tmp_path / "mine.relax").read_text()
    assert f"algorithm {origin}" not in text
    assert status(["check", "mine.relax"]) == 0, capsys.readouterr().err
    assert status(["new", "mine"]) == 2, "an existing file stays"


def test_invalid_arguments_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["new", "mine", "--from", "chocco"]) == 2
    assert "did you mean `choco`?" in capsys.readouterr().err
    assert status(["new", "my spec"]) == 1
    assert "not a name" in capsys.readouterr().err
