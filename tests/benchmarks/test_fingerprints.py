"""A result knows the specs that it was measured with, and its tables and plots say if they have changed."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from folders import ROOT

from benchmarks import publish
from benchmarks.support import identity
from benchmarks.support.identity import AUTOMATIC, fingerprint
from benchmarks.support.results import Results


@pytest.fixture
def write_spec(tmp_path: Path) -> Callable[[str], str]:
    """A function that overwrites the file of a spec, as between two commands, and returns its path."""

    def write(text: str) -> str:
        identity.program_of.cache_clear()
        identity.identity.cache_clear()
        (path := tmp_path / "spec.relax").write_text(text)
        return str(path)

    return write


def test_a_table_and_a_plot_name_a_changed_spec_until_it_is_measured_again(
    write_spec: Callable[[str], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results, page = Results(tmp_path / "results.jsonl"), tmp_path / "page.md"
    page.write_text("<!-- results: folder.steps -->\n<!-- end -->")
    report = SimpleNamespace(TEXTS={"steps": str}, PLOTS={"steps": lambda _: None}, SOURCES={"steps": [results]})
    monkeypatch.setattr(publish, "report", lambda _: report)
    monkeypatch.setattr(publish, "documents", lambda: [page])
    monkeypatch.setattr(publish, "IMAGES", tmp_path)
    spec = write_spec("compress = 4bit")

    def measure(seconds: int) -> list[int]:
        for each in (spec, "bf16"):
            results.measure(lambda: {"seconds": seconds}, each, spec=each)
        return [row["seconds"] for row in results.rows()]

    def notes() -> int:
        publish.publish("folder")
        text = page.read_text() + (tmp_path / "steps.svg").read_text()
        return text.replace("`", "").count(f"Measured with an earlier version of {spec}.")

    assert measure(1) == [1, 1]
    write_spec("# Only the text differs.\nrelax gradients { compress = 4bit }")
    assert notes() == 0 and measure(2) == [1, 1]
    write_spec("compress = 3bit")
    with pytest.raises(ZeroDivisionError):  # A failed run keeps the saved one.
        results.measure(lambda: {"seconds": 1 / 0}, spec, spec=spec)
    assert notes() == 2
    assert measure(3) == [3, 1] and notes() == 0


def test_a_fingerprint_covers_the_body_of_an_imported_algorithm() -> None:
    assert fingerprint("relax with local_sgd") == fingerprint("local_sgd") != fingerprint("relax with diloco")


def test_a_fingerprint_covers_the_body_of_a_codec() -> None:
    codec = (ROOT / "specs" / "codecs" / "bf16.relax").read_text().replace("codec bf16", "codec mine")
    spec = f"{codec}\nrelax gradients {{ compress = mine }}"
    assert fingerprint(spec) != fingerprint(spec.replace("bf16", "f16"))


def test_the_fingerprint_of_automatic_mode_covers_its_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    before = fingerprint(AUTOMATIC)
    monkeypatch.setattr(identity, "CANDIDATES", identity.CANDIDATES[:-1])
    assert fingerprint(AUTOMATIC) != before


@pytest.mark.slow
def test_each_text_and_plot_names_its_result_files() -> None:
    """Without its result files, a text or a plot can't say that a spec has changed."""
    without_fingerprints = ("convergence", "end_to_end.fine_tuning", "papers.")
    reports = {each: publish.report(each) for each in publish.folders() if not each.startswith(without_fingerprints)}
    unnamed = {
        f"{folder}.{name}"
        for folder, report in reports.items()
        for name in {*report.TEXTS, *report.PLOTS} - report.SOURCES.keys()
    }
    assert unnamed == {"scale.highlight"}  # It gives only the sizes of runs.
