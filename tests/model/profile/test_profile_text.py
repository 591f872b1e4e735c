"""The description of a profile."""

from __future__ import annotations

from relaxc.model.profile.profile import LATE, ParameterTimes, Profile, describe


def times(name: str, ready: float | None, needed: float | None, module: str = "") -> ParameterTimes:
    return ParameterTimes(name, (1,), "f32", ready, needed, module)


def test_the_times_and_the_order_are_described() -> None:
    parameters = (
        times("embed.weight", 0.04, 0.0, "embed"), times("scale", 0.03, 0.0002), times("gone", None, None),
        times("odd", 0.01, None), *(times(f"layer{i}", 0.001 * i, 0.005, f"l{i}") for i in range(1, 4)),
    )  # fmt: skip
    profile = Profile(0.02, 0.04, 2e-6, parameters)
    assert tuple(describe(profile)) == (
        "profile on cpu: forward 20 ms, backward 40 ms, plain SGD step 2 us (medians of several runs)",
        "the buckets follow the FX graph of the model, which reads 5 weights",
        "without a gradient: gone",
    )


def test_late_gradients_and_unused_parameters() -> None:
    idle = tuple(times(f"p{i}", None, None) for i in range(7))
    lines = tuple(describe(Profile(2.0, 0.0, 0.0, (*idle, times("a", 0.0, 0.0)), estimated=True, late_gradients=True)))
    first, *rest = lines
    assert first.startswith("profile on cpu: forward 2 s, backward 0, plain SGD step 0 (")
    assert first.endswith("(estimated from operations and bytes)")
    assert rest == [
        "the buckets follow the FX graph of the model, which reads 1 weights",
        LATE,
        "without a gradient: p0, p1, p2, p3, p4 and 2 more",
    ]
