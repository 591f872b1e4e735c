"""A checked file is either read completely or treated as absent."""

from pathlib import Path

import pytest

from relaxc.base.checked_files import read, write


def test_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    assert write(path, b"body") and read(path) == b"body"
    assert write(path, b"") and read(path) == b""
    assert [p.name for p in path.parent.iterdir()] == ["b"]


@pytest.mark.parametrize("cut", [0, 1, 31, 35])
def test_a_truncated_file_is_treated_as_absent(tmp_path: Path, cut: int) -> None:
    path = tmp_path / "b"
    write(path, b"body")
    path.write_bytes(path.read_bytes()[:cut])
    assert read(path) is None


def test_writing_to_an_unwritable_path_returns_false(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert not write(tmp_path / "file" / "b", b"body")
    assert read(tmp_path / "file" / "b") is None
    assert not write(tmp_path, b"body")  # a folder is in the way
    assert [p.name for p in tmp_path.iterdir()] == ["file"]
