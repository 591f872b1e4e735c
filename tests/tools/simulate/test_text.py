"""The text is the same each time, and held-out text is nowhere in the training text."""

from pathlib import Path

import pytest
import torch

from relaxc.tools.simulate import text


def test_encoding_by_hand() -> None:
    assert list(text.encode(b"\n a~\r\n\t\xc3\xa9")) == [0, 1, 66, 95, 0, 1, 1, 1, 1]
    assert len(text.VOCABULARY) == 96


def test_every_tenth_file_is_held_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for index in (11, 3, 10, 7, 0, 1, 2, 4, 5, 6, 8, 9):
        (tmp_path / f"m{index:02}.py").write_text(str(index))
    (tmp_path / "notes.txt").write_text("no module")
    monkeypatch.setattr(text.sysconfig, "get_paths", lambda: {"stdlib": str(tmp_path)})
    assert text.standard_library() == (text.encode(b"12345678911"), text.encode(b"010"))


def test_the_text_of_the_standard_library_is_reproducible_and_long_enough() -> None:
    first, second = text.standard_library(), text.standard_library()
    assert first == second
    assert len(first[0]) > 1_000_000 and len(first[1]) > 50_000
    assert max(first[0]) < 96


def test_each_character_of_a_held_out_batch_has_the_next_one_as_its_target() -> None:
    inputs, targets = text.held_out_batch(text.as_tensor(bytes(range(96)) * 10), 8, sequences=6)
    assert inputs.shape == (6, 8)
    assert torch.equal((inputs + 1) % 96, targets)
