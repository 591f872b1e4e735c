"""A state belongs to a spec, and not to its comments, its layout or its build."""

from pathlib import Path

import pytest

from relaxc.compiler import pipeline
from relaxc.compiler.spec import library
from relaxc.compiler.spec.identity import identities, words
from relaxc.compiler.syntax.formatter import format
from relaxc.compiler.syntax.parser import parse

SPEC = 'param n = 4\nrelax weights { topology = edges("links.txt"), every = n }\n'
RING = "0 1\n1 2\n2 0\n"


def lasting(spec: str, edges: str = RING, **settings: str) -> set[str]:
    """Return the identities that outlast a release, which changes the hash."""
    Path("links.txt").write_text(edges)
    checked = pipeline.to_spec(source := pipeline.read_spec(spec), settings)
    return set(identities(checked, pipeline.manifest_of(source, settings, ""))[:-1])


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_comments_layout_and_the_cluster_do_not_count() -> None:
    for other in f"# mine\n{SPEC}", f"# mine\r{SPEC}".replace("\n", "\r"), SPEC.replace(", ", ";\n\xa0"):
        assert lasting(other) == lasting(SPEC)
    assert lasting("cluster { workers = 3 }\n" + SPEC, f"# a ring\n{RING}") == lasting(SPEC)
    assert lasting(SPEC.replace("4", "8")) == lasting(SPEC, n="8")


def test_values_and_graphs_count() -> None:
    assert not lasting(SPEC) & (lasting(SPEC, n="8") | lasting(SPEC, "0 1\n1 2\n"))


def test_a_spec_of_the_library_has_its_name_under_any_file_name() -> None:
    Path("mine.relax").write_text("# mine\n" + pipeline.read_spec("two_bits").text)
    assert "two_bits" in lasting("two_bits") & lasting("mine.relax")


def test_the_formatter_changes_no_word() -> None:
    for source in map(pipeline.read_spec, library.specs()):
        assert words(format(parse(source))) == words(source.text)


def test_the_stored_form_stays() -> None:
    digest = "90f8fd7f03d41a64435654a032b1ce2fb945d24f6436e0993f4d46f7ab89124a"
    assert lasting(SPEC) == {f'param n = 4 relax weights {{ topology = edges ( "links.txt" ) every = n }} {digest}'}
