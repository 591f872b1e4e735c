"""Which plan a run tries, and whether it keeps the plan."""

import itertools

import pytest
from invented_efficiencies import invent

from relaxc.autotune.policy import STEPS_BEFORE_RETRY, STEPS_BEFORE_RETURN, Policy, is_communication_bound
from relaxc.autotune.times import SAMPLES, TypicalStep
from relaxc.plan.parameters import Parameter
from relaxc.predict.cost_model import CANDIDATES, Candidate, Estimate, Workload

FOUR_BITS, THREE_BITS, TWO_BITS = CANDIDATES
MATRIX = Parameter(0, "weight", (1000, 1000), "f32")


@pytest.fixture(autouse=True)
def _efficiencies(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch)


def times(waiting: float, computing: float = 1.0, steps: int = SAMPLES) -> TypicalStep:
    return TypicalStep(computing + waiting, waiting, waiting, steps=steps)


SLOW = times(100.0)


def keeps(policy: Policy, tried: Candidate, before: TypicalStep, after: TypicalStep) -> bool:
    policy.try_coarser(Estimate(tried, 0.0, 0.0, 1.0), before)
    assert policy.candidate == tried
    return policy.end_trial(after)


def proposed(policy: Policy, now: TypicalStep) -> Candidate | None:
    workload = Workload(
        parameters=[MATRIX], torch_bytes=MATRIX.bytes, hosts=2, computing=now.computing, kernel_seconds=0.0
    )
    estimate = policy.propose(workload.with_measured_wait(policy.kept, now.waiting), now)
    return estimate and estimate.candidate


@pytest.mark.parametrize(("waiting", "steps"), [(0.5, SAMPLES), (2.0, 2), (400.0, 2)])
def test_the_longer_the_waits_the_fewer_steps_prove_them(waiting: float, steps: int) -> None:
    assert [is_communication_bound(times(waiting, steps=count)) for count in (steps - 1, steps)] == [False, True]


def test_the_finest_plan_near_the_best_one_is_proposed_if_it_gains_notably() -> None:
    assert [proposed(Policy(), times(waiting)) for waiting in (0.16, 1.0, 100.0)] == [None, FOUR_BITS, TWO_BITS]


@pytest.mark.parametrize(("efficiency", "is_kept"), [(1.0, True), (0.7, False)])
def test_a_plan_is_kept_only_if_its_gain_exceeds_its_cost_in_efficiency(
    monkeypatch: pytest.MonkeyPatch, efficiency: float, is_kept: bool
) -> None:
    invent(monkeypatch, three_bits=(efficiency,))
    assert keeps(policy := Policy(), THREE_BITS, times(1.0), times(0.5)) == is_kept
    assert policy.candidate == (THREE_BITS if is_kept else None)


def test_a_cache_that_becomes_warm_during_a_trial_is_no_gain_of_the_plan() -> None:
    assert not keeps(Policy(), FOUR_BITS, times(1.0, computing=5.0), times(1.0, computing=1.0))
    assert keeps(Policy(), FOUR_BITS, times(1.0, computing=5.0), times(0.2, computing=1.0))


def test_a_plan_that_has_failed_its_trial_is_barred_until_the_run_is_slower_than_this_plan() -> None:
    policy = Policy()
    for tried in (TWO_BITS, THREE_BITS, FOUR_BITS):
        assert proposed(policy, SLOW) == tried and not keeps(policy, tried, SLOW, times(200.0))
    assert [proposed(policy, times(waiting)) for waiting in (100.0, 210.0, 300.0)] == [None, None, TWO_BITS]


def test_a_plan_that_is_ruled_out_is_never_tried_again() -> None:
    policy = Policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(14.0)) and keeps(policy, THREE_BITS, times(14.0), times(11.0))
    policy.rule_out(THREE_BITS)
    policy.rule_out(TWO_BITS)
    assert policy.candidate == FOUR_BITS and proposed(policy, times(1000.0)) is None


def test_the_run_returns_plan_by_plan_when_its_link_recovers() -> None:
    policy = Policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(2.0)) and keeps(policy, THREE_BITS, times(2.0), times(0.4))
    assert not policy.should_try_earlier(times(0.3), 100)
    assert not policy.should_try_earlier(times(0.01), STEPS_BEFORE_RETURN - 1)
    for earlier in (FOUR_BITS, None):
        assert policy.should_try_earlier(times(0.01), 100)
        policy.try_earlier(times(0.01))
        assert policy.end_trial(times(0.05)) and policy.candidate == earlier
    assert not policy.should_try_earlier(times(0.0), 10**6)


def test_a_shorter_exchange_with_the_same_wait_is_no_recovery() -> None:
    policy = Policy()
    assert keeps(policy, TWO_BITS, SLOW, times(0.2)._replace(link=0.8))
    assert not policy.should_try_earlier(times(0.15)._replace(link=0.3), 100)


def test_a_return_that_is_slower_is_undone_and_is_retried_only_rarely() -> None:
    policy = Policy()
    assert keeps(policy, FOUR_BITS, SLOW, times(1.0))
    policy.try_earlier(times(0.1))
    assert not policy.end_trial(times(1.2)) and policy.candidate == FOUR_BITS
    assert [policy.should_try_earlier(times(0.1), n * STEPS_BEFORE_RETRY) for n in (1, 3)] == [False, True]


def test_a_flapping_link_does_not_make_the_run_swing() -> None:
    policy, plans, since = Policy(), [], 0
    for step in range(0, 10_000, SAMPLES):
        wait = 10.0 if step // 40 % 2 else 0.01
        now, plan = times(wait / 7 if policy.candidate else wait), policy.candidate
        if policy.trial is not None:
            policy.end_trial(now)
        elif policy.should_try_earlier(now, step - since):
            policy.try_earlier(now)
        elif is_communication_bound(now) and plan is None:
            policy.try_coarser(Estimate(FOUR_BITS, 0.0, 0.0, 1.0), now)
        since = since if policy.candidate == plan else step
        plans.append(policy.candidate)
    returns = sum(plan is None for plan, _ in itertools.groupby(plans)) - 1
    assert 1 <= returns <= 10, "the link has recovered 125 times, and the pause between two returns doubles"
    assert plans.count(FOUR_BITS) > 0.9 * len(plans)
