"""Which rung a run tries, and whether it keeps the rung."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from relaxc.choice.habits import ScriptHabit

from relaxc.choice.policy import STEPS_BEFORE_RETRY, STEPS_BEFORE_RETURN, Policy
from relaxc.choice.times import SAMPLES, TypicalStep
from relaxc.planner.inquiry import Candidate, Predictions

DEFAULT_LIMIT, LAST_RUNG = 2, 9


def candidate(rung: int, step: float, efficiency: float = 1.0, lag: int = 0, **traits: Any) -> Candidate:
    usual = {"has_programs": rung > DEFAULT_LIMIT, "has_own_weights": False, "needs_momentum": False}
    texts = dict.fromkeys(("name", "description", "option"), "")
    return Candidate(rung=rung, step=step, efficiency=efficiency, lag=lag, **texts, **usual | traits)


def answer(*candidates: Candidate) -> Predictions:
    return Predictions(candidates=candidates, running_efficiency=1.0, rate=1e6, alone=1e9)


def times(waiting: float, computing: float = 1.0, steps: int = SAMPLES) -> TypicalStep:
    return TypicalStep(computing + waiting, waiting, waiting, steps=steps)


def new_policy(limit: int = LAST_RUNG) -> Policy:
    return Policy(limit, DEFAULT_LIMIT, tolerance=0.03)


def keeps(policy: Policy, tried: Candidate, before: TypicalStep, after: TypicalStep) -> bool:
    policy.try_later(tried, before)
    assert policy.rung == tried.rung
    return policy.end_trial(after)


FOUR_BITS, DELAYED = candidate(2, 2.0), candidate(4, 1.2, 0.95, lag=1, needs_momentum=True)
LOCAL, ROUNDS = candidate(5, 1.1, 0.95, lag=2, has_own_weights=True), candidate(8, 0.9, 0.95, lag=23)
SLOW = times(10.0)


def wanted(policy: Policy, *candidates: Candidate, habits: tuple[ScriptHabit, ...] = (), step: int = 3) -> list[int]:
    return [each.rung for each in policy.wanted(answer(*candidates), SLOW, habits, step)]


@pytest.mark.parametrize(("waiting", "steps"), [(0.5, SAMPLES), (2.0, 2), (4.0, 1)])
def test_the_longer_the_waits_the_fewer_steps_lead_to_a_question(waiting: float, steps: int) -> None:
    asks = [new_policy().needs_answer(times(waiting, steps=count), count) for count in (steps - 1, steps)]
    assert asks == [False, True]


def test_a_short_wait_leads_to_no_question() -> None:
    assert not new_policy().needs_answer(times(0.1), 100)


def test_the_most_exact_rung_near_the_best_one_is_wanted_and_the_default_tier_serves_meanwhile() -> None:
    assert wanted(new_policy(), candidate(1, 2.05), FOUR_BITS) == [1]
    assert wanted(new_policy(), FOUR_BITS, DELAYED, LOCAL) == [5, 2]
    assert wanted(new_policy(DEFAULT_LIMIT), FOUR_BITS, DELAYED, LOCAL) == [2]


def test_a_small_gain_and_a_gain_that_the_efficiency_eats_are_not_tried() -> None:
    assert wanted(new_policy(), candidate(2, 10.0), candidate(5, 5.0, efficiency=0.5)) == []


@pytest.mark.parametrize(
    ("habit", "rungs"),
    [(ScriptHabit.PASS_WITHOUT_GRADIENTS, [2]), (ScriptHabit.NO_MOMENTUM, [5, 2]), (ScriptHabit.JOINS, [2])],
)
def test_a_habit_rules_out_only_the_rungs_that_it_disturbs(habit: ScriptHabit, rungs: list[int]) -> None:
    assert wanted(new_policy(), FOUR_BITS, DELAYED, LOCAL, habits=(habit,)) == rungs


def test_rounds_get_long_only_as_the_run_does() -> None:
    policy = new_policy()
    assert wanted(policy, candidate(6, 1.0, lag=2), step=1) == [6] and not wanted(policy, candidate(6, 1.0, lag=3))
    assert [wanted(policy, ROUNDS, step=step) for step in (459, 460)] == [[], [8]]  # 23 steps are 5 % of 460
    policy.stay(answer(ROUNDS), SLOW, (), step=3)
    assert [policy.needs_answer(SLOW, step) for step in (459, 460)] == [False, True]


def test_a_run_that_stays_asks_again_only_if_its_waits_grow() -> None:
    policy = new_policy()
    policy.stay(answer(), SLOW, (), step=3)
    assert not policy.needs_answer(times(11.0), 10**6) and policy.needs_answer(times(13.0), 10)


def test_only_a_much_faster_rung_that_suits_the_script_is_offered() -> None:
    policy = new_policy(DEFAULT_LIMIT)
    assert policy.offered(answer(FOUR_BITS, ROUNDS), SLOW, ()) == ROUNDS
    assert policy.offered(answer(FOUR_BITS, candidate(5, 1.7)), SLOW, ()) is None
    assert policy.offered(answer(FOUR_BITS, ROUNDS), SLOW, (ScriptHabit.COMMUNICATES,)) is None


@pytest.mark.parametrize(("efficiency", "is_kept"), [(1.0, True), (0.7, False)])
def test_a_plan_is_kept_only_if_its_gain_exceeds_its_cost_in_efficiency(efficiency: float, is_kept: bool) -> None:
    policy = new_policy()
    assert keeps(policy, candidate(5, 1.0, efficiency), times(1.0), times(0.5)) == is_kept
    assert policy.rung == (5 if is_kept else 0)


def test_a_cache_that_becomes_warm_during_a_trial_is_no_gain_of_the_plan() -> None:
    assert not keeps(new_policy(), FOUR_BITS, times(1.0, computing=5.0), times(1.0, computing=1.0))
    assert keeps(new_policy(), FOUR_BITS, times(1.0, computing=5.0), times(0.2, computing=1.0))


def test_a_rung_that_has_failed_its_trial_is_barred_until_the_run_is_slower_than_this_rung() -> None:
    policy = new_policy()
    assert not keeps(policy, FOUR_BITS, SLOW, times(20.0))
    assert not policy.may_try(2, SLOW) and not policy.may_try(2, times(21.0)) and policy.may_try(2, times(30.0))


def test_after_two_failed_trials_the_run_stops_trying() -> None:
    policy = new_policy()
    for tried in (FOUR_BITS, DELAYED):
        assert policy.needs_answer(SLOW, 100) and not keeps(policy, tried, SLOW, SLOW)
    assert not policy.needs_answer(SLOW, 100)


def test_a_rung_that_is_ruled_out_is_left_and_never_tried_again() -> None:
    policy = new_policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(2.0)) and keeps(policy, LOCAL, times(2.0), times(0.1))
    assert policy.rule_out(5) and not policy.rule_out(5)
    assert policy.rung == 2 and not policy.may_try(5, times(1000.0))


def test_the_run_returns_rung_by_rung_when_its_link_recovers() -> None:
    policy = new_policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(2.0)) and keeps(policy, LOCAL, times(2.0), times(0.4))
    assert not policy.should_try_earlier(times(0.3), 100) and not policy.should_try_earlier(
        times(0.01), STEPS_BEFORE_RETURN - 1
    )
    for rung in (2, 0):
        assert policy.should_try_earlier(times(0.01), 100)
        policy.try_earlier(times(0.01))
        assert policy.end_trial(times(0.05)) and policy.rung == rung
    assert not policy.should_try_earlier(times(0.0), 10**6)


def test_a_return_that_is_slower_is_undone_and_is_retried_only_rarely() -> None:
    policy = new_policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(1.0))
    policy.try_earlier(times(0.1))
    assert not policy.end_trial(times(1.2)) and policy.rung == 2
    assert [policy.should_try_earlier(times(0.1), n * STEPS_BEFORE_RETRY) for n in (1, 3)] == [False, True]


def test_a_flapping_link_does_not_make_the_run_swing() -> None:
    policy, rungs, since = new_policy(), [], 0
    for step in range(0, 10_000, SAMPLES):
        wait = 10.0 if step // 40 % 2 else 0.01
        now, rung = times(wait / 7 if policy.rung else wait), policy.rung
        if policy.trial is not None:
            policy.end_trial(now)
        elif policy.should_try_earlier(now, step - since):
            policy.try_earlier(now)
        elif policy.needs_answer(now, step) and policy.may_try(2, now):
            policy.try_later(FOUR_BITS, now)
        since = since if policy.rung == rung else step
        rungs.append(policy.rung)
    returns = sum(rung == 0 for rung, _ in itertools.groupby(rungs)) - 1
    assert 1 <= returns <= 10, "the link has recovered 125 times, and the pause between two returns doubles"
    assert rungs.count(2) > 0.9 * len(rungs)
