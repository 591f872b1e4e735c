"""A result knows the specs that it was measured with, and no page shows a stale one without its version."""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import pytest
from folders import ROOT

from benchmarks import publish
from benchmarks.convergence import other_specs, periods
from benchmarks.convergence.results import RESULTS, hash_of
from benchmarks.convergence.tasks import TASKS, Task
from benchmarks.convergence.training import Run
from benchmarks.end_to_end.baselines.settings import RELAXC_RESULTS
from benchmarks.end_to_end.baselines.tasks import TEST_TASKS
from benchmarks.support import identity
from benchmarks.support.identity import AUTOMATIC, fingerprint
from benchmarks.support.results import Results, Row
from docs.generate import watched_run

OF_THEIR_OWN_VERSION = ("end_to_end/fine_tuning", "fault_tolerance", "scale")
"""The studies that are not repeated after a change of a spec. Their tables name the version that they measured."""
RESULT_FILES = [*sorted((ROOT / "benchmarks").rglob("*.jsonl")), watched_run.RESULTS.path]


def stale_rows(results: Results) -> list[Row]:
    return [row for row in results.rows() if any(fingerprint(s) != f for s, f in row.get("fingerprints", {}).items())]


def test_no_run_is_stale_unless_its_study_names_its_own_version() -> None:
    kept = [ROOT / "benchmarks" / folder for folder in OF_THEIR_OWN_VERSION]
    current = [path for path in RESULT_FILES if not any(map(path.is_relative_to, kept))]
    assert not [path for path in current if stale_rows(Results(path))], "run `make bench bench-gpu`"


@pytest.mark.parametrize(
    ("path", "tasks"),
    [
        (RESULTS.path, TASKS.values()),
        (RELAXC_RESULTS.path, [*TASKS.values(), *TEST_TASKS]),
        (periods.RESULTS, periods.PERIOD_TASKS),
    ],
    ids=["convergence", "baselines", "periods"],
)
def test_no_step_count_is_stale(path: Path, tasks: Iterable[Task]) -> None:
    by_name = {task.name: task for task in tasks}
    for row in Results(path).rows():
        task = replace(by_name[row["task"]], steps=row["steps"], rate=row["rate"], on_workers=row["on_workers"])
        assert row["hash"] == hash_of(Run(task, row["spec"], row["seed"])), (
            f"delete this line, and repeat its run: {row}"
        )


def test_no_run_of_the_other_specs_is_stale() -> None:
    assert not list(filter(other_specs.is_outdated, other_specs.RESULTS.rows()))


def test_no_page_marks_a_figure_as_outdated() -> None:
    for path in (*publish.documents(), *publish.IMAGES.rglob("*.svg")):
        assert not re.search("†|earlier version of", path.read_text()), path


def test_a_table_names_the_versions_of_the_runs_with_a_spec_that_it_uses(tmp_path: Path) -> None:
    runs = [("a", "allreduce", "0.3.0"), ("a", "bf16", "0.9.0"), ("a", "two_bits", "0.12.0"), ("b", "bf16", "0.4.0")]
    Results(path := tmp_path / "r.jsonl").replace(
        [dict(zip(("task", "spec", "version"), r, strict=True)) for r in runs]
    )
    line = publish.links_to([Results(path, {"task": ["a"]})], tmp_path / "page.md")
    assert line == "*Results: [r.jsonl](r.jsonl), of relaxc 0.9.0 to 0.12.0.*"


@pytest.fixture
def write_spec(tmp_path: Path) -> Callable[[str], str]:
    """A function that overwrites the file of a spec, as between two commands, and returns its path."""

    def write(text: str) -> str:
        identity.program_of.cache_clear()
        identity.identity.cache_clear()
        (path := tmp_path / "spec.relax").write_text(text)
        return str(path)

    return write


def test_a_run_is_stale_after_a_change_of_its_spec_until_it_is_measured_again(
    write_spec: Callable[[str], str], tmp_path: Path
) -> None:
    results = Results(tmp_path / "results.jsonl")
    spec = write_spec("compress = 4bit")

    def measure(seconds: int) -> list[int]:
        for each in (spec, "bf16"):
            results.measure(lambda: {"seconds": seconds}, each, spec=each)
        return [row["seconds"] for row in results.rows()]

    assert measure(1) == [1, 1]
    write_spec("# Only the text differs.\nrelax gradients { compress = 4bit }")
    assert not stale_rows(results) and measure(2) == [1, 1]
    write_spec("compress = 3bit")
    with pytest.raises(ZeroDivisionError):  # A failed run keeps the saved one.
        results.measure(lambda: {"seconds": 1 / 0}, spec, spec=spec)
    assert [row["spec"] for row in stale_rows(results)] == [spec]
    assert measure(3) == [3, 1] and not stale_rows(results)


def test_a_fingerprint_covers_the_body_of_an_imported_algorithm() -> None:
    assert fingerprint("relax with local_sgd") == fingerprint("local_sgd") != fingerprint("relax with diloco")


def test_a_fingerprint_covers_the_body_of_a_codec() -> None:
    codec = (ROOT / "specs" / "codecs" / "bf16.relax").read_text().replace("codec bf16", "codec mine")
    spec = f"{codec}\nrelax gradients {{ compress = mine }}"
    assert fingerprint(spec) != fingerprint(spec.replace("bf16", "f16"))


@pytest.mark.parametrize(
    ("spec", "is_staggered"), [("late_updates", True), ("streaming_diloco", True), ("diloco", False)]
)
def test_a_fingerprint_covers_the_order_of_turns(
    spec: str, is_staggered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = fingerprint(spec)
    monkeypatch.setattr(identity, "identity", identity.identity.__wrapped__)  # without its cache
    monkeypatch.setattr(identity, "stagger_offset", lambda before, total, period: before * period // total)
    assert (fingerprint(spec) != before) == is_staggered


def test_the_fingerprint_of_automatic_mode_covers_its_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    before = fingerprint(AUTOMATIC)
    monkeypatch.setattr(identity, "CANDIDATES", identity.CANDIDATES[:-1])
    assert fingerprint(AUTOMATIC) != before


@pytest.mark.slow
def test_each_text_names_its_result_files() -> None:
    """Without its result files, a text can't name the version that it measured."""
    without_fingerprints = ("convergence", "end_to_end.fine_tuning", "papers.")
    reports = {each: publish.report(each) for each in publish.folders() if not each.startswith(without_fingerprints)}
    unnamed = {
        f"{folder}.{name}" for folder, report in reports.items() for name in report.TEXTS.keys() - report.SOURCES.keys()
    }
    assert unnamed == {"scale.highlight"}  # It gives only the sizes of runs.
