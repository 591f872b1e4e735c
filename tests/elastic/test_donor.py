"""The choice of the member whose state a run continues with."""

from typing import Any

import pytest

from relaxc.elastic.state_transfer import MemberStatus, choose_donor
from relaxc.errors import ExchangeError

NEW = MemberStatus(False, [0, 0], 0)


def member(iterations: int = 50, result: int = 0, **fields: Any) -> MemberStatus:
    return MemberStatus(True, [int(result > 0), result], iterations, **fields)


def resumed(iterations: int, checksum: int = 1) -> MemberStatus:
    return MemberStatus(False, [0, 0], iterations, checksum=checksum)


def without_key(optimizer_steps: int) -> MemberStatus:
    return MemberStatus(False, [0, 0], 0, optimizer_steps=optimizer_steps)


CASES = {
    "the newest checkpoint without the plan's state": ([NEW, without_key(20), without_key(40)], 2, [0, 1]),
    "the checkpoint from which the run has begun": ([member(5, 5, optimizer_steps=45), without_key(40)], 0, [1]),
    "a new run": ([NEW, NEW], 0, []),
    "the latest result": ([member(51, 4), member(50, 5), NEW], 1, [0, 2]),
    "a checkpoint that is ahead": ([member(8, 8), member(8, 8), resumed(1000)], 2, [0, 1]),
    "a checkpoint that is not ahead": ([resumed(50), member(50, 1)], 1, [0]),
    "another save of the same iteration": ([resumed(9), resumed(9, 2), resumed(9)], 0, [1]),
    "weights that were loaded by hand": ([resumed(9, 0), resumed(9, 0)], 0, [1]),
    "a member that is ahead and not finite": ([member(51, 5, is_finite=False), member(50, 4)], 1, [0]),
    "a member that is ahead and outvoted": ([member(51, 5, is_outvoted=True), member(50, 4)], 1, [0]),
    "the majority": ([member(checksum=1), member(checksum=2), member(checksum=2)], 1, [0]),
    "a tie": ([member(checksum=1), member(checksum=2)], 0, [1]),
    "members with random weights": ([member(0), member(0), member(50)], 2, [0, 1]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_donor_and_its_receivers(case: str) -> None:
    statuses, donor, behind = CASES[case]
    assert choose_donor(statuses)[:2] == (donor, behind)


def test_only_a_checkpoint_that_the_run_would_lose_is_refused() -> None:
    assert not any(choose_donor(statuses).refused is not None for statuses, _, _ in CASES.values())
    assert choose_donor([member(5, 5, optimizer_steps=5), without_key(40)]).refused == 1


def test_random_weights_do_not_heal_the_last_member() -> None:
    with pytest.raises(ExchangeError, match="RX0701"):
        choose_donor([member(is_finite=False), NEW])
