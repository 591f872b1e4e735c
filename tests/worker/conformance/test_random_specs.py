"""Fixed cases of the fuzzer: real workers give the interpreter's bits for specs that aren't ours."""

import itertools
import re
import sys
from functools import partial
from pathlib import Path

import fuzz
import pytest
from cases import some_of
from fuzzing import stages
from fuzzing.case import Case
from fuzzing.generator import HABITS, random_case
from pool import Pool

FOUND = {path.stem: path for path in sorted(Path(__file__).with_name("fuzzed").glob("*.relax"))}


@pytest.mark.every_case
@pytest.mark.parametrize(
    "name", some_of(FOUND, "fresh_and_delayed_mean", "local_optimizer", "delayed_gradient_in_every")
)
def test_a_case_that_once_failed(pool: Pool, name: str) -> None:
    stages.workers(pool, "cpu", Case.parse(FOUND[name].read_text()))


@pytest.mark.parametrize("name", FOUND)
def test_the_source_and_the_paths_of_such_a_case(name: str) -> None:
    case = Case.parse(FOUND[name].read_text())
    stages.source(case)
    stages.paths(case)


@pytest.mark.parametrize("habit", some_of((*HABITS, "ddp", "hosts", "sharded"), "adam", "non_finite", "sharded"))
def test_a_random_case(pool: Pool, habit: str) -> None:
    """Runs the first case with this habit that relaxc accepts."""
    cases = (case for case in map(random_case, itertools.count()) if getattr(case.loop, habit))
    verdicts = (stages.verdict_of(partial(stages.workers, pool, "cpu"), case) for case in itertools.islice(cases, 4))
    assert next(verdict for verdict in verdicts if verdict.kind != stages.REFUSED) == stages.Verdict(stages.OK)


@pytest.mark.slow
def test_a_fault_is_printed_as_a_small_spec_with_its_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail_for_a_sum(case: Case) -> None:
        case.checked()
        assert "sum(" not in case.spec

    monkeypatch.setattr(stages, "source", fail_for_a_sum)
    monkeypatch.chdir(fuzz.ROOT)
    arguments = "--stage source --seed 0 --count 20 --max-faults 1"
    for _ in range(2):
        monkeypatch.setattr(sys, "argv", ["fuzz.py", *arguments.split(), "--output", str(tmp_path)])
        assert fuzz.run(fuzz.parse_arguments()) == 1
        spec, arguments = re.findall(
            r'(# {.*)repeat it with: make fuzz ARGS="(.*)"', capsys.readouterr().out, re.DOTALL
        )[0]
        assert "sum(" in spec and len(spec.splitlines()) < 15
