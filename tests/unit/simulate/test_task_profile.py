"""The profile that is made from a task."""

from __future__ import annotations

import pytest

from relaxc.protocol.parameters import Parameter
from relaxc.simulate.task_profile import task_profile


def test_each_parameter_takes_time_in_proportion_to_its_size() -> None:
    profile = task_profile([Parameter(0, "a", (10, 3), "f32"), Parameter(1, "b", (10,), "f32")], 1.2)
    assert (profile.forward, profile.backward, profile.iteration) == pytest.approx((0.4, 0.8, 1.2))
    assert [p.needed for p in profile.parameters] == pytest.approx([0.0, 0.3])
    assert [p.ready for p in profile.parameters] == pytest.approx([0.8, 0.2])
