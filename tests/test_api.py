"""The names that a user imports, and what `compile` accepts as a spec."""

from pathlib import Path

import pytest

import relaxc
from relaxc.compiler import pipeline
from relaxc.errors import RelaxError


def test_dir_lists_the_public_names() -> None:
    assert dir(relaxc) == sorted(relaxc.__all__)
    assert all(hasattr(relaxc, name) for name in relaxc.__all__)


def test_a_misspelt_name_gets_a_suggestion() -> None:
    with pytest.raises(RelaxError, match=r"RX0112.*no spec 'four_bist'") as caught:
        relaxc.compile("four_bist")
    assert caught.value.help == "did you mean `four_bits`?"


def test_a_bare_name_never_means_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("bytegrad", "mine"):
        (tmp_path / name).write_text("relax gradients\n")
        assert pipeline.read_spec(f"./{name}").text == pipeline.read_spec(Path(name)).text == "relax gradients\n"
    assert pipeline.read_spec("bytegrad").name.endswith("specs/bytegrad.relax")
    with pytest.raises(RelaxError, match="RX0112") as caught:
        pipeline.read_spec("mine")
    assert caught.value.help == "write ./mine for the file or folder of this name"
    with pytest.raises(FileNotFoundError):
        pipeline.read_spec("absent.relax")
