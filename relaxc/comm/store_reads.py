"""Reads keys of a store in few round trips. A store's own `get` takes two for each key, and waits for a missing key."""

from typing import Any

from relaxc.base.torch_compat.distributed import Store

NO_VALUE = "\0absent"
"""No key has this value."""


def peek(store: Any, key: str) -> bytes | None:
    """Return the value of `key`, or None if the key is missing. This takes one round trip."""
    # For a missing key, `compare_set` writes nothing and returns the expected value, unless that value is empty.
    value = bytes(store.compare_set(key, NO_VALUE, NO_VALUE))
    return None if value == NO_VALUE.encode() else value


def read_keys(store: Store, keys: list[str]) -> list[bytes]:
    """Return the values of `keys`, in one request if the store can do that."""
    at_once = store.has_extended_api()  # type: ignore[attr-defined]  # a FileStore has no multi_get
    return store.multi_get(keys) if at_once else [store.get(key) for key in keys]
