"""The bottleneck that follows from given times."""

from collections.abc import Callable
from unittest.mock import PropertyMock, patch

import pytest
from msgspec.structs import replace

from relaxc.autotune.bottleneck import Bottleneck, RankSamples, find_bottleneck
from relaxc.autotune.times import StepSample

STEP_BYTES = 1e6


def synchronous(own: Callable[[int, int], float], link: float, ranks: int = 3, steps: int = 40) -> list[RankSamples]:
    """A rank computes for `own(rank, step)` seconds. The exchange ends `link` seconds after the last rank arrives."""

    def sample(rank: int, step: int) -> StepSample:
        seconds = max(own(each, step) for each in range(ranks)) + link
        wait = seconds - own(rank, step)
        return StepSample(step, 1, seconds, [wait], blocked=wait, sending=wait)

    return [RankSamples(r, f"host{r // 8}", steps, [sample(r, step) for step in range(steps)]) for r in range(ranks)]


def judge(ranks: list[RankSamples], is_asynchronous: bool = False) -> Bottleneck:
    found = find_bottleneck(ranks, STEP_BYTES, is_asynchronous)
    assert found is not None
    return found


CASES = {
    "even": (lambda rank, step: 1 + 0.03 * rank, 0.1, "computation", []),
    "slow link": (lambda rank, step: 1, 2, "network", []),
    "slow rank": (lambda rank, step: 1 + (rank == 2), 0.1, "straggler", [2]),
    "slow rank and link": (lambda rank, step: 1 + (rank == 0), 2, "network", [0]),
    "slow rank that hardly matters": (lambda rank, step: 1 + (rank == 0), 50, "network", []),
    "loader that stalls": (lambda rank, step: 1 + 4 * (rank == 1 and step % 4 == 0), 0.1, "straggler", [1]),
    "one evaluation": (lambda rank, step: 1 + 100 * (rank == 0 and step == 20), 0.1, "computation", []),
    "slow in turns": (lambda rank, step: 1 + (rank == step % 3), 0.1, "straggler", []),
}


@pytest.mark.parametrize("case", CASES)
def test_the_limit_the_stragglers_and_the_bandwidth(case: str) -> None:
    own, link, limit, named = CASES[case]
    found = judge(synchronous(own, link))
    assert (found.limit, [each.rank for each in found.stragglers]) == (limit, named)
    assert (found.network_seconds, found.bits_per_second) == pytest.approx((link, 8 * STEP_BYTES / link))
    assert any("doctor --network" in line for line in found.advice("step")) == (limit == "network")


@pytest.mark.parametrize(("on_this_host", "is_advised"), [("4", False), ("2", True)])
def test_only_several_hosts_are_told_to_measure_the_network(on_this_host: str, is_advised: bool) -> None:
    found = judge(synchronous(lambda *_: 1, 2, ranks=4))
    with patch.dict("os.environ", WORLD_SIZE="4", LOCAL_WORLD_SIZE=on_this_host):
        assert any("doctor --network" in line for line in found.advice("step")) == is_advised


def test_all_ranks_of_a_slow_host_are_named() -> None:
    (line,) = judge(synchronous(lambda rank, _: 1 + (rank >= 8) + (rank == 9), 0.1, ranks=16)).advice("step")
    assert line.startswith("rank 9 on host1 computes for 3 s per step, and the other ranks for 1 s (")
    assert "(more stragglers: rank 8," in line


def test_a_few_steps_name_nobody() -> None:
    assert not judge(synchronous(lambda rank, _: 1 + rank, 0.1, steps=15)).stragglers


def test_a_hidden_exchange_has_the_bandwidth_of_the_slow_hosts_leader() -> None:
    fast, slow = StepSample(0, 4, 8, [4], blocked=4, sending=7), StepSample(0, 4, 8, [0], sending=2)
    samples = fast, replace(fast, sending=None), replace(slow, blocked=4), replace(slow, sending=None)
    found = judge([RankSamples(r, "", 16, [replace(s, number=n) for n in range(4)]) for r, s in enumerate(samples)])
    assert (found.limit, found.straggler_seconds, found.bits_per_second) == ("straggler", 1, 16e6)
    assert [each.rank for each in found.stragglers] == [3]


def test_the_bandwidth_of_a_delayed_exchange_is_a_lower_bound() -> None:
    """The link needs 1 s for the bytes of a step. A large exchange may end in the next sample."""
    times = [3, 3, 6, 3, 3, 6]
    early = [StepSample(n, 4, 8, [2], blocked=2, sending=each + 1) for n, each in enumerate(times)]
    late = [StepSample(n, 4, 8, [0], sending=each) for n, each in enumerate(reversed(times))]
    assert judge([RankSamples(0, "", 24, early), RankSamples(1, "", 24, late)]).bits_per_second == 8 * STEP_BYTES


def test_a_collective_that_only_waits_for_a_straggler_is_not_blamed() -> None:
    fast = [StepSample(n, 1, 4, [2], blocked=3, sending=2, calls={"all_gather at train.py:1": 1}) for n in range(16)]
    slow = [replace(each, blocked=2, calls={"all_gather at train.py:1": 0}) for each in fast]
    found = judge([RankSamples(0, "", 16, fast), RankSamples(1, "", 16, slow)])
    assert (found.limit, found.collective, found.stragglers[0].rank) == ("network", None, 1)


def test_an_asynchronous_straggler_is_named_but_limits_nobody() -> None:
    ranks = [RankSamples(r, "", 0, [StepSample(n - 99 * r, 1, 1 + r, [0]) for n in range(16)]) for r in range(2)]
    assert find_bottleneck(ranks, STEP_BYTES, is_asynchronous=False) is None
    found = judge(ranks, is_asynchronous=True)
    assert found.limit == "computation" and found.stragglers[0].rank == 1 and "swarm" not in found.advice("step")[0]


def test_the_work_is_linear_in_the_ranks() -> None:
    """The thread that judges competes with rank 0's training loop for the GIL."""
    with patch.object(StepSample, "own", PropertyMock(return_value=1.0)) as own:
        judge(synchronous(lambda *_: 1, 0.1, ranks=64, steps=1))
    assert own.call_count < 10 * 64
