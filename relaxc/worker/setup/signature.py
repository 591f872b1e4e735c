"""Hashes and compares *signatures*: the values that must match on all workers, such as the plan and the shapes."""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import islice, zip_longest

import msgspec

from relaxc.plan.spec_differences import differing_settings

Signature = Mapping[str, str | list[str]]
"""Values by their names in messages. An error names the first item that differs."""
PLAN = "plan"
IDENTITIES = "identities"
"""The key of `Manifest.identities`, which only explain a difference in PLAN. Equal plans may differ in them."""


def hash_of(signature: Signature) -> str:
    return hashlib.sha256(msgspec.json.encode({**signature, IDENTITIES: []})).hexdigest()[:16]


def differences(left: Signature, right: Signature) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each value in which two signatures differ, and its first differing item on each side."""
    for what in {**left, **right}:
        if what == IDENTITIES or left.get(what, []) == right.get(what, []):
            continue
        if what == PLAN and (values := differing_settings(left.get(IDENTITIES, []), right.get(IDENTITIES, []))):
            yield "the spec's settings", *values
        else:
            items = ([value] if isinstance(value := side.get(what, []), str) else value for side in (left, right))
            yield from islice(((what, a, b) for a, b in zip_longest(*items, fillvalue="none") if a != b), 1)
