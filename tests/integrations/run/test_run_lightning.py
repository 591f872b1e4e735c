"""Lightning's check for SIGTERM blocks no step of a spec that hides its exchanges, and the signal ends all ranks."""

import json
import os
import sys
from pathlib import Path

import pytest
import torch
from folders import DDP_SCRIPTS
from torchrun import on_two_workers, output_of, start

pytestmark = pytest.mark.slow
SCRIPT = DDP_SCRIPTS / "signalled_lightning.py"
WARNING = "a collective call of torch.distributed in every step"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def fit(spec: str, *cases: dict, package: str = "lightning.pytorch", python: tuple[str, ...] = ()) -> tuple[list, str]:
    """Return how the fits have ended, which must be alike on both ranks, and the output."""
    command = [*python, str(DDP_SCRIPTS / "launch.py"), str(SCRIPT)] if python else on_two_workers(SCRIPT, package)
    variables = f"CASES={json.dumps(cases)}", f"PACKAGE={package}"
    output = output_of(start("-m", "relaxc", "run", "--spec", spec, "--", *variables, *command))
    ends, of_rank_1 = (json.loads(Path(f"rank{rank}.json").read_text()) for rank in range(2))
    assert ends == of_rank_1, output
    return ends, output


@pytest.mark.parametrize(
    ("spec", "package"),
    [
        ("late_signs", "lightning.pytorch"),
        ("relax updates { every = 4 }", "pytorch_lightning"),
        ("relax gradients { delay = 1 }", "lightning.pytorch"),
        ("swarm", "lightning.pytorch"),
    ],
)
def test_no_step_blocks_and_a_signal_to_any_rank_ends_all_ranks_after_the_same_step(spec: str, package: str) -> None:
    """An epoch has 8 steps, or 4 with accumulation, so it ends while the signal is under way."""
    signals = {"0": 5}, {"1": 6}, {"0": 4, "1": 8}
    cases = [{"signals": {}}, *({"signals": each} for each in signals), {"signals": {"1": 6}, "passes": 2}]
    (whole, *signalled), output = fit(spec, *cases, package=package)
    assert whole == {"end": "done", "step": 20, "noticed": [], "broadcasts": 0} and WARNING not in output
    for end, step in zip(signalled, (10, 10, 7, 9), strict=True):
        assert (end["end"], end["step"], end["noticed"]) == ("SIGTERMException", step, [step])


def saved_steps(file: str) -> tuple[int, int]:
    """Return the steps of a checkpoint, as Lightning and the plan have counted them."""
    saved = torch.load(file)
    entry = saved["optimizer_states"][0]["relaxc"]
    assert entry["state"]
    return saved["global_step"], entry["iterations"]


def test_with_long_batches_a_signal_saves_as_soon_as_without_relaxc() -> None:
    """The third case has steps of 16 s, and ends within a step."""
    cases = {"a": {"seconds": [7, 7]}, "b": {"seconds": [7, 0.1]}, "c": {"seconds": [2, 2], "passes": 8}}
    ends, _ = fit("late_updates", *({"signals": {"1": 6}, "saves": name, **case} for name, case in cases.items()))
    assert [end["end"] for end in ends] == ["SIGTERMException"] * 3
    assert [saved_steps(f"{name}.ckpt") for name in cases] == [(6, 6), (6, 6), (5, 5)]


def test_a_signal_to_one_rank_right_after_a_resume_ends_all_ranks() -> None:
    first, second = {"signals": {"0": 4}, "saves": "a"}, {"signals": {"1": 8}, "resumes": "a.ckpt", "saves": "b"}
    ends, _ = fit("late_updates", first, second)
    assert [(end["end"], end["step"]) for end in ends] == [("SIGTERMException", 7), ("SIGTERMException", 8)]
    assert saved_steps("b.ckpt") == (8, 8)


@pytest.mark.parametrize(
    ("case", "steps"),
    [
        ({"signals": {"0": 4, "1": 6}}, 7),
        ({"signals": {"0": "validation", "1": "long validation"}, "validates": True}, 8),
    ],
    ids=["in other steps", "in a validation with a straggler"],
)
def test_slurm_requeues_the_job_once(case: dict, steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("scontrol").write_text('#!/bin/sh\necho "$@" >> calls\n')
    Path("scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(Path.cwd()), prepend=os.pathsep)
    fit("late_updates", case | {"on_slurm": True})
    assert Path("calls").read_text() == "requeue 7\n" and saved_steps("hpc_ckpt_1.ckpt") == (steps, steps)


@pytest.mark.parametrize("ranks", ["01", "0", "1"])
def test_a_signal_in_the_last_steps_or_in_a_validation_ends_all_ranks(ranks: str) -> None:
    cases = (19, False), (19, True), ("validation", True)
    ends, _ = fit("late_signs", *({"signals": dict.fromkeys(ranks, when), "validates": does} for when, does in cases))
    assert [(end["end"], end["step"]) for end in ends] == [("SIGTERMException", step) for step in (20, 20, 13)]


def test_a_signal_ends_a_long_validation() -> None:
    (end,), _ = fit("late_signs", {"signals": dict.fromkeys("01", "long validation"), "validates": True})
    assert (end["end"], end["step"]) == ("SIGTERMException", 8)


def test_a_validation_loader_may_be_empty_on_one_rank() -> None:
    (end,), _ = fit("late_signs", {"signals": {}, "validates": True, "streams": [[2, 2], [2, 0]]})
    assert (end["end"], end["step"]) == ("done", 20)


def test_ranks_may_validate_by_their_own_clocks() -> None:
    timed = {"validates": True, "due": [[4, 20], [5]]}
    ends, _ = fit("late_signs", {"signals": {}, **timed}, {"signals": {"1": "validation"}, **timed})
    assert [(end["end"], end["step"]) for end in ends] == [("done", 20), ("SIGTERMException", 10)]


def test_a_spec_that_waits_in_each_step_keeps_the_check_of_lightning() -> None:
    assert fit("four_bits", {"signals": {}})[0][0]["broadcasts"] == 20


def test_a_collective_of_the_module_is_not_blamed_on_sigterm() -> None:
    output = fit("late_signs", {"signals": {}, "logs": True})[1]
    assert WARNING in output and "sync_dist=True" in output and "SIGTERM" not in output


def test_an_unknown_version_keeps_its_check_and_gets_a_warning() -> None:
    Path("newer.py").write_text(
        "import runpy, sys, types\n"
        "sys.modules['lightning.__version__'] = types.SimpleNamespace(version='9.0.0')\n"
        "import lightning\n"
        "sys.argv.pop(0)\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')\n"
    )
    (end,), output = fit("late_signs", {"signals": {}}, python=(sys.executable, "newer.py"))
    assert end["broadcasts"] == 20 and "Lightning makes such a call to look for SIGTERM" in output
