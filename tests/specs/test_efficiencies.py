"""The published efficiencies belong to the current specs."""

import json
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.convergence import export, other_specs
from benchmarks.convergence.efficiency import steps_for
from benchmarks.convergence.specs import DEFAULT, RECOMMENDED
from benchmarks.support.identity import identity
from benchmarks.support.results import Results
from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.check.check import CAUTION_CODE
from relaxc.predict.efficiency import ALONE, all_measured, measured, shipped

EXPORT = "run `python -m benchmarks.convergence.export` and commit what it writes"
NO_BETTER_THAN_ONE_WORKER = (
    "des_loc", "dgc", "diloco", "double_squeeze", "eager_diloco", "ecd_psgd", "gossipgrad", "majority_vote",
    "random_k", "sparseloco", "sparta_diloco", "topk",
)  # fmt: skip
"""Without tuning, these specs trained a small GPT no better than one worker alone."""


def test_each_run_of_the_other_specs_has_a_result_for_its_current_program() -> None:
    runs = (*other_specs.DDP_RUNS, *other_specs.COMPARED_RUNS)
    outdated = [run for run in runs if other_specs.is_outdated(other_specs.saved(run))]
    assert outdated == [], "run `make bench-convergence` and commit what it writes"


def test_the_shipped_table_has_the_saved_results() -> None:
    assert list(shipped()) == export.measurements(), EXPORT


@pytest.mark.parametrize("spec", [*DEFAULT, *RECOMMENDED])
def test_each_recommended_spec_has_run_on_many_tasks_in_long_runs_and_with_2_and_16_workers(spec: str) -> None:
    tasks = Counter((row.workers, row.suite) for row in shipped() if row.spec == spec)
    assert measured(spec).basis.tasks > 10, "run `make bench-convergence`"
    assert [tasks[4, "long"], tasks[2, "short"], tasks[16, "short"]] == [4, 4, 4], "run `make bench-convergence`"


@pytest.mark.parametrize("spec", [*DEFAULT, *RECOMMENDED, ALONE])
def test_no_median_is_0_since_the_predictions_divide_by_it(spec: str) -> None:
    assert all(each.median > 0 for each in all_measured(spec))


def test_the_comment_of_each_spec_has_its_efficiencies_and_no_others() -> None:
    texts = {path.stem: path.read_text() for path in folder("specs").glob("*.relax")}
    assert [name for name, text in texts.items() if export.with_efficiencies(name, text) != text] == [], EXPORT
    assert f"{all_measured('two_bits')[0].with_basis}.\n" in texts["two_bits"] and export.COMMENT not in texts["choco"]


@pytest.mark.parametrize("name", NO_BETTER_THAN_ONE_WORKER)
def test_a_spec_warns_if_one_worker_does_as_well(name: str) -> None:
    spec = pipeline.to_spec(pipeline.read_spec(name), {})
    assert CAUTION_CODE in {each.code for each in spec.warnings}, "add a comment `# Caution: ...` with a remedy"


@pytest.mark.parametrize(("loss", "steps"), [(3.0, 100), (2.5, 200), (1.75, 800), (4.0, 25), (1.0, 6400)])
def test_steps_are_interpolated_in_their_logarithm(loss: float, steps: int) -> None:
    assert steps_for(loss, [(100, 3.0), (400, 2.0), (1600, 1.5)]) == pytest.approx(steps)


OWN = """
algorithm own() {
  state anchor = weight
  step
  every 4 { weight = anchor + mean(weight - anchor, compress = 4bit) }
}
relax with own
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("anchor = weight", "anchor = 0"),
        ("every 4", "every 8"),
        ("every 4", "every staggered(4)"),
        ("4bit", "2bit"),
        ("4bit", "4bit, feedback = none"),
        ("4bit", "4bit, feedback = capped"),
        ("  step\n", "  step\n  anchor = weight\n"),
        ("  step\n", "  grad = mean(grad)\n  step\n"),
        ("relax with own", "relax gradients for ndim < 2\nrelax with own"),
    ],
)
def test_specs_that_end_with_other_weights_never_share_their_results(old: str, new: str) -> None:
    assert identity(OWN.replace(old, new), 4) != identity(OWN, 4)


def test_a_result_is_repeated_only_if_its_program_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    results, trained = Results(tmp_path / "results.jsonl"), []
    first, *others = other_specs.RESULTS.rows()
    results.path.write_text("".join(f"{json.dumps(row)}\n" for row in [first | {"hash": "other"}, *others]))
    monkeypatch.setattr(other_specs, "RESULTS", results)
    monkeypatch.setattr(other_specs, "train", lambda run: trained.append(run) or {"loss": 2.0})
    other_specs.measure()
    assert trained == [(first["spec"], first["task"], first["steps"])]
    assert other_specs.saved(trained[0])["loss"] == 2.0
