"""The cache serves a plan only as long as all that it was compiled from is unchanged."""

from pathlib import Path

import pytest

import relaxc


def test_a_spec_is_compiled_again_after_an_edit_of_its_file_of_edges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    manifests = []
    for edges in ("0 1\n1 2\n", "0 2\n1 2\n"):
        Path("links.txt").write_text(edges)
        manifests.append(relaxc.compile('relax with dpsgd { topology = edges("links.txt") }').manifest)
    assert manifests[0].bodies != manifests[1].bodies
