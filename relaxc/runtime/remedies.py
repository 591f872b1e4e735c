"""Remedies that several errors share."""

from __future__ import annotations

from collections.abc import Iterable

from relaxc.manifest import BodyPlan


def or_plain_delay(remedy: str, bodies: Iterable[BodyPlan]) -> str:
    """Also suggest `compensate = none` if all programs of `bodies` only compensate for a delay.

    In this case the user has written only `relax gradients`, and may not know that its delay runs a program.
    """
    programs = [body for body in bodies if body.program is not None]
    if programs and all(body.compensates_delay for body in programs):
        return f"{remedy}; or add `compensate = none` to `relax gradients`, for a plain delay without a program"
    return remedy
