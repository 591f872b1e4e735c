"""Connects several Gloo groups at the same time.

A Gloo group asks its store for one worker after the other, which takes three round trips for each. Over a long link,
the groups of a plan would take most of the time of attach. Here the addresses of all groups travel in one message.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from datetime import timedelta
from typing import Any, TypeVar

import msgspec
from torch._C._distributed_c10d import Store  # not exported to type checkers

from relaxc.errors import ExchangeError

CHECK_INTERVAL = 0.25
"""Seconds between two checks of the store while groups connect."""

T = TypeVar("T")


class AddressStore(Store):
    """The store of one new group. Gloo writes its own address to it, and then reads the other workers' addresses."""

    def __init__(self) -> None:
        super().__init__()
        self.address: Future[tuple[str, bytes]] = Future()
        """This worker's key and address."""
        self.addresses: Future[dict[str, bytes]] = Future()
        """The addresses of all workers by key."""

    def set(self, key: str, value: Any) -> None:
        self.address.set_result((key, bytes(value)))

    def wait(self, _keys: list[str], _timeout: timedelta | None = None) -> None:
        self.addresses.result()

    def get(self, key: str) -> bytes:
        return self.addresses.result()[key]


def connect(
    make_groups: Sequence[Callable[[Store], T]], store: Store, rank: int, workers: int,
    wait_for_all: Callable[[list[str]], None],
) -> list[T]:  # fmt: skip
    """Call each function in `make_groups` with a store for its group, and return the groups. Collective.

    `wait_for_all` gets a key of `store` for each rank. It returns when all keys exist, and raises an exception if a
    worker doesn't write its key in time.
    """
    stores = [AddressStore() for _ in make_groups]
    groups = [_in_thread(make, group_store) for make, group_store in zip(make_groups, stores, strict=True)]
    keys = [f"addresses/{r}" for r in range(workers)]
    try:
        for group, group_store in zip(groups, stores, strict=True):
            wait(list[Future[Any]]([group, group_store.address]), return_when=FIRST_COMPLETED)
        addresses = [s.address.result() if s.address.done() else None for s in stores]  # a single worker has none
        store.set(keys[rank], msgspec.msgpack.encode(addresses))  # type: ignore[arg-type]  # it takes bytes, too
        wait_for_all(keys)
        all_addresses = _read_all(store, keys, len(stores))
    except BaseException as error:
        for group_store in stores:
            group_store.addresses.set_exception(error)
        wait(groups)
        raise
    for number, group_store in enumerate(stores):
        group_store.addresses.set_result(dict(a[number] for a in all_addresses if a[number]))
    while wait(groups, CHECK_INTERVAL).not_done:
        store.check(keys)  # the store of a view raises an exception when the view has ended
    return [group.result() for group in groups]


def _in_thread(make_group: Callable[[Store], T], store: Store) -> Future[T]:
    """Make a group in a daemon thread, because Gloo's wait for a missing worker can't be interrupted."""
    group: Future[T] = Future()

    def run() -> None:
        try:
            group.set_result(make_group(store))
        except BaseException as error:  # noqa: BLE001 - group.result() raises it
            group.set_exception(error)

    threading.Thread(target=run, name="connect group", daemon=True).start()
    return group


def read_keys(store: Store, keys: list[str]) -> list[bytes]:
    """The values of `keys`, in one round trip if the store can do that."""
    at_once = store.has_extended_api()  # type: ignore[attr-defined]  # a FileStore has no multi_get
    return store.multi_get(keys) if at_once else [store.get(key) for key in keys]


def _read_all(store: Store, keys: list[str], groups: int) -> list[Any]:
    """By rank, the addresses of a worker in all groups.

    Raises ExchangeError (RX0601) if a worker makes another number of groups.
    """
    all_addresses = [msgspec.msgpack.decode(value) for value in read_keys(store, keys)]
    if any(len(addresses) != groups for addresses in all_addresses):
        message = "the workers have different plans: they need different numbers of connections"
        raise ExchangeError("RX0601", message, "give every worker the same plan")
    return all_addresses
