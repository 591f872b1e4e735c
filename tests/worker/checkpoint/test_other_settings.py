"""Workers and checkpoints with other settings are told the values, however the spec was named."""

import loops
import pytest
from log_lines import logged
from pool import Pool

import relaxc
from relaxc.errors import ExchangeError
from relaxc.plan.spec_differences import differing_settings

OWN = "param n = 2\nrelax with local_sgd { period = n }"
CASES = [
    pytest.param("late_signs", {"period": 5}, "`period = 4`", "`period = 5`", marks=pytest.mark.slow),
    (OWN, {"n": 3}, "`n = 2`", "`n = 3`"),
    pytest.param(
        "delay=1",
        {"delay": 2, "compress": "topk(50%)"},
        "`delay = 1` and the default `compress`",
        "`delay = 2` and `compress = topk(50%)`",
        marks=pytest.mark.slow,
    ),
]


def attach_with_settings_on_rank_1(rank: int, workers: int, spec: str, settings: dict[str, object]) -> str:
    model, plan = loops.mlp(), relaxc.compile(spec, settings=settings if rank else None)
    with pytest.raises(ExchangeError) as caught:
        plan.attach(model, loops.sgd(model))
    return str(caught.value)


@pytest.mark.parametrize(("spec", "settings", "old", "new"), CASES)
def test_workers_with_other_settings(pool: Pool, spec: str, settings: dict[str, object], old: str, new: str) -> None:
    for error in pool.run(attach_with_settings_on_rank_1, 2, spec, settings):
        assert f"the workers differ in the spec's settings: rank 0 has {old}, rank 1 has {new}" in error


def resume_with_settings(rank: int, workers: int, spec: str, settings: dict[str, object]) -> str:
    saved = None
    with logged() as lines:
        for values in (None, settings):
            model = relaxc.DistributedDataParallel(loops.mlp(), spec=spec, settings=values)
            optimizer = loops.sgd(model)
            if saved:
                optimizer.load_state_dict(saved)
            loops.step(model, optimizer, rank, 0)
            saved = optimizer.state_dict()
            model.detach()
    return "\n".join(lines)


@pytest.mark.parametrize(("spec", "settings", "old", "new"), CASES)
def test_a_resume_with_other_settings(pool: Pool, spec: str, settings: dict[str, object], old: str, new: str) -> None:
    log = pool.run(resume_with_settings, 2, spec, settings)[0]
    assert f"since the spec's settings differ: the state has {old}, and this run has {new}" in log


def attach_equal_plans(rank: int, workers: int) -> None:
    model = loops.mlp()
    relaxc.compile(f"{OWN}\nparam unused = {rank}").attach(model, loops.sgd(model)).detach()


def test_workers_may_differ_in_a_setting_that_leaves_the_plan_equal(pool: Pool) -> None:
    pool.run(attach_equal_plans, 2)


def test_a_state_of_a_library_spec_that_a_release_has_rewritten() -> None:
    saved, own = ["late_signs", "relax with old", "hash"], ["late_signs period = 9", "relax with new", "other hash"]
    assert differing_settings(saved, own) == ("the default `period`", "`period = 9`")
    assert differing_settings(["late_updates", *saved[1:]], own) is None
