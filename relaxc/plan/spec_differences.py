"""Finds the settings in which two specs differ, from their `Manifest.settings`. It needs no compiler."""

from collections.abc import Mapping
from textwrap import shorten

STATEMENTS = "relax"
"""The key of the statements without their clauses. No setting has this name, since it is a keyword."""


def differing_settings(left: Mapping[str, str], right: Mapping[str, str]) -> tuple[str, str] | None:
    """Return the values of each side, such as "`period = 4`", or None if the statements differ or no setting does."""
    names = [name for name in {**left, **right} if left.get(name) != right.get(name)]

    def describe(side: Mapping[str, str]) -> str:
        values = (f"`{name} = {side[name]}`" if name in side else f"the default `{name}`" for name in names)
        return shorten(" and ".join(values), 100, placeholder=" ...")

    return (describe(left), describe(right)) if names and STATEMENTS not in names else None
