"""The names that a user imports, and what `compile` accepts as a spec."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import relaxc
from relaxc import pipeline
from relaxc.errors import RelaxError
from relaxc.runtime.stats import Stats


def test_dir_lists_the_public_names() -> None:
    assert dir(relaxc) == sorted(relaxc.__all__)
    assert all(hasattr(relaxc, name) for name in relaxc.__all__)


def test_the_old_name_of_an_attached_plan_is_deprecated() -> None:
    with pytest.warns(DeprecationWarning, match=r"relaxc\.AttachedPlan"):
        assert relaxc.Relaxed is relaxc.AttachedPlan


def test_a_misspelt_name_gets_a_suggestion() -> None:
    with pytest.raises(RelaxError, match=r"RX0112.*no file 'quickstrat'") as caught:
        relaxc.compile("quickstrat")
    assert caught.value.help == "did you mean `quickstart`?"


def test_a_file_has_priority_over_the_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert pipeline.read_spec("bytegrad").name.endswith("specs/bytegrad.relax")
    (tmp_path / "bytegrad").write_text("relax gradients\n")
    assert pipeline.read_spec("bytegrad").text == "relax gradients\n"
    with pytest.raises(FileNotFoundError):
        pipeline.read_spec("absent.relax")


def test_old_keys_of_stats_are_deprecated() -> None:
    stats = Stats(applied=3)
    with pytest.warns(DeprecationWarning, match='"applied"') as caught:
        assert stats["landed"] == stats.get("landed") == 3 and "landed" in stats
    assert [warning.filename for warning in caught] == [__file__] * 3


def test_stats_can_be_part_of_a_checkpoint(tmp_path: Path) -> None:
    torch.save(Stats(applied=3), tmp_path / "stats.pt")
    assert torch.load(tmp_path / "stats.pt") == {"applied": 3}
