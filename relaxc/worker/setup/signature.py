"""Hashes and compares *signatures*: the values that must match on all workers, such as the plan and the shapes."""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import islice, zip_longest

import msgspec

from relaxc.plan.spec_differences import differing_settings

Signature = dict[str, str | list[str] | dict[str, str]]
"""Values by their names in messages. An error names the first item that differs."""
PLAN = "plan"
SETTINGS = "settings"
"""The key of `Manifest.settings`, which only explain a difference in PLAN. Equal plans may differ in them."""


def hash_of(signature: Mapping[str, object]) -> str:
    return hashlib.sha256(msgspec.json.encode({**signature, SETTINGS: {}})).hexdigest()[:16]


def differences(left: Signature, right: Signature) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each value in which two signatures differ, and its first differing item on each side."""
    settings = [value for side in (left, right) if isinstance(value := side.get(SETTINGS), dict)]
    for what in {**left, **right}:
        if what == SETTINGS or left.get(what, []) == right.get(what, []):
            continue
        if what == PLAN and len(settings) == 2 and (values := differing_settings(*settings)):
            yield "the spec's settings", *values
        else:
            items = ([value] if isinstance(value := side.get(what, []), str) else value for side in (left, right))
            yield from islice(((what, a, b) for a, b in zip_longest(*items, fillvalue="none") if a != b), 1)
