"""Hashes and compares *signatures*: the values that must match on all workers, such as the plan and the shapes."""

import hashlib
from collections.abc import Mapping, Sequence
from itertools import zip_longest

import msgspec

Signature = Mapping[str, str | list[str]]
"""Values by their names in messages. An error names the first item that differs."""


def hash_of(signature: Signature) -> str:
    return hashlib.sha256(msgspec.json.encode(signature)).hexdigest()[:16]


def difference(left: str | Sequence[str], right: str | Sequence[str]) -> tuple[str, str] | None:
    """Return the first items in which two values differ, or None if the values are equal."""
    items = [[value] if isinstance(value, str) else value for value in (left, right)]
    return next(((a, b) for a, b in zip_longest(*items, fillvalue="none") if a != b), None)
