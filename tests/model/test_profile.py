"""The profile that is made from the shapes of the parameters and the time of a step."""

import pytest

from relaxc.model.profile import estimated_profile, trace_of
from relaxc.plan.parameters import Parameter

PARAMETERS = [Parameter(0, "a", (10, 3), "f32"), Parameter(1, "b", (10,), "f32")]


def test_each_parameter_takes_time_in_proportion_to_its_size() -> None:
    profile = estimated_profile(PARAMETERS, 1.2)
    assert (profile.forward, profile.backward, profile.iteration) == pytest.approx((0.4, 0.8, 1.2))
    assert [p.needed for p in profile.parameters] == pytest.approx([0.0, 0.3])
    assert [p.ready for p in profile.parameters] == pytest.approx([0.8, 0.2])


def test_the_trace_does_not_depend_on_the_speed() -> None:
    assert trace_of(estimated_profile(PARAMETERS, 0.37)) == trace_of(estimated_profile(PARAMETERS, 9.1, backward=0.3))


def test_shards_are_found_in_the_parameters() -> None:
    profile = estimated_profile([Parameter(0, "a", (5, 3), "f32", (20, 3))], 1.0)
    assert profile.shards == 4 and profile.parameters[0].shape == (20, 3)
