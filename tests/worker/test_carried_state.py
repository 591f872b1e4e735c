"""Which delayed exchanges can be dropped without the workers' states becoming different."""

import pytest
from loops import plan

from relaxc.elastic.protocol import MemberProgress
from relaxc.worker.state.snapshot import states_invalidated_by_drop


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("relax updates { every = 6, delay = 2 }", {"start"}),
        ("late_updates", set()),
        ("late_signs", set()),
        ("eager_diloco", {"anchor", "velocity"}),
        ("streaming_diloco", set()),
        ("relax weights { compress = 8bit, delay = 1 }", set()),
    ],
)
def test_states_that_a_dropped_exchange_invalidates(spec: str, expected: set[str]) -> None:
    assert all(states_invalidated_by_drop(body) == expected for body in plan(spec).manifest.bodies)


def test_a_result_that_only_an_excluded_worker_has_applied_does_not_count() -> None:
    excluded, survivor = MemberProgress(), MemberProgress()
    excluded.add_results(view=1, count=5)
    survivor.add_results(view=1, count=4)
    survivor.add_results(view=2, count=1)
    survivor.add_results(view=3, count=0)
    assert excluded.last_result < survivor.last_result == (2, 1)
