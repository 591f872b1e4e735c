"""Adapts the profile of a model to the measured speed of a machine."""

from dataclasses import replace

from relaxc.planner.profile.profile import Profile


def scaled_to(profile: Profile, iteration: float) -> Profile:
    """Return the profile for a machine on which an iteration takes `iteration` seconds."""
    factor = iteration / profile.iteration

    def scaled(seconds: float | None) -> float | None:
        return None if seconds is None else seconds * factor

    return replace(
        profile,
        forward=profile.forward * factor,
        backward=profile.backward * factor,
        step=profile.step * factor,
        parameters=tuple(replace(p, ready=scaled(p.ready), needed=scaled(p.needed)) for p in profile.parameters),
    )
