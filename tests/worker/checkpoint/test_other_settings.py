"""Workers and checkpoints with other settings are told the values, however the spec was named."""

import loops
import pytest
from log_lines import logged
from pool import Pool

import relaxc
from relaxc.errors import ExchangeError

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


def test_a_plan_has_its_settings_also_if_it_is_compiled_from_its_stored_text() -> None:
    plan = relaxc.compile(OWN, settings={"n": 3})
    again = relaxc.compile((plan.folder / "spec.relax").read_text())
    assert (
        plan.manifest.settings == again.manifest.settings == {"relax": "relax with local_sgd", "period": "n", "n": "3"}
    )


def load_state_of_other_settings(_rank: int, _workers: int, has_settings: bool) -> str:
    relaxed = loops.attach(loops.LATE, model := loops.mlp())
    state = relaxed.state_dict()
    relaxed.detach()
    if not has_settings:
        state |= {"format": 9, "spec": state["spec"].rpartition("\n")[0]}
    relaxed = loops.attach(loops.EXACT, model)
    message = loops.refused("RX0606", lambda: relaxed.load_state_dict(state))
    relaxed.detach()
    return message


@pytest.mark.parametrize(
    ("has_settings", "words"),
    [(True, "the state has `delay = 2` and"), (False, "another spec, `relax gradients { delay = 2")],
)
def test_a_state_of_an_earlier_format_is_described_by_its_spec(pool: Pool, has_settings: bool, words: str) -> None:
    assert words in pool.run(load_state_of_other_settings, 2, has_settings)[0]
