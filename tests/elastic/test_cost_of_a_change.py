"""The round trips of a change of the members don't grow with the workers. A benchmark measures the times."""

import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest
import torch
from cases import one_in
from loops import plan
from pool import Pool
from same_members import end_view, same_members

from relaxc.comm import group_addresses
from relaxc.comm.process_groups import ProcessGroups
from relaxc.elastic.store import StoreConnection

pytestmark = pytest.mark.slow

ROUND_TRIPS = {"set": 0, "append": 0, "check": 1, "compare_set": 1, "multi_get": 2}
"""For each request to a TCPStore."""
ONE_ROUND_TRIP = {"start_all_to_all", "recv", "start_all"}
"""Gloo's all-gather and broadcast are not among these calls: they take more steps with more workers."""


class Recorder:
    """Stands between a connection and its store. A request that is repeated, as in polling, counts once."""

    def __init__(self, store: Any, requests: set[tuple[str, str]]) -> None:
        self._store, self._requests = store, requests

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name in ("list_keys", "delete_key"):  # Rank 0 deletes old views in the background, whenever it gets to it.
            return getattr(self._store, name)

        def request(key: Any, *arguments: Any) -> Any:
            if "absent" not in str(key):  # only a worker that has waited for long looks there
                self._requests.add((name, str(key)))
            return getattr(self._store, name)(key, *arguments)

        return request


def round_trips(rank: int, workers: int, spec: str) -> tuple[int, int, list[str]]:
    """Return the round trips to the store, the sets of groups that have connected, and the calls of Gloo."""
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    requests, calls, connects = set[tuple[str, str]](), list[str](), list[bool]()
    call, collective, decode = StoreConnection.call, ProcessGroups.collective, group_addresses._decode_addresses

    def recorded_call(connection: StoreConnection, function: Callable[[Any], Any], on_wait: Any) -> Any:
        return call(connection, lambda store: function(Recorder(store, requests)), on_wait)

    def recorded_collective(groups: ProcessGroups, function: Any, *arguments: Any, **keywords: Any) -> None:
        if function.__name__ != "pop" and threading.current_thread() is threading.main_thread():  # "pop" only waits
            calls.append(function.__name__)
        collective(groups, function, *arguments, **keywords)

    def recorded_decode(*arguments: Any) -> Any:
        connects.append(True)
        return decode(*arguments)

    with same_members(workers) as membership:
        relaxed = plan(spec).attach(model, optimizer, membership=membership)
        end_view(membership)
        with (
            patch.object(StoreConnection, "call", recorded_call),
            patch.object(ProcessGroups, "collective", recorded_collective),
            patch.object(group_addresses, "_decode_addresses", recorded_decode),
        ):
            loss = model(torch.ones(8))
        assert membership.view.number == 2
        loss.backward()
        optimizer.step()
        relaxed.detach()
    of_new_view = {request for request in requests if request[1] not in {"log/2", "iteration"}}  # the watcher's routine
    return sum(ROUND_TRIPS[name] for name, _ in of_new_view), len(connects), calls


@pytest.mark.parametrize("spec", one_in(2, ["relax gradients { compress = 8bit }", "swarm", "choco", "diloco"]))
def test_a_change_takes_the_same_round_trips_with_2_and_with_5_workers(pool: Pool, spec: str) -> None:
    few, many = (pool.run(round_trips, workers, spec) for workers in (2, 5))
    assert {str(each) for each in few} == {str(each) for each in many}
    for of_store, connects, calls in many:
        assert set(calls) <= ONE_ROUND_TRIP
        assert of_store + 2 * connects + len(calls) <= 18, (of_store, connects, calls)


def connects_lazily(_rank: int, workers: int) -> list[bool]:
    """Whether each new group exists before any other worker's address is known."""
    made, get = [], group_addresses.AddressStore.get

    def recorded_get(store: Any, key: str) -> bytes:
        made.append(store.group is not None)
        return get(store, key)

    model = torch.nn.Linear(8, 1)
    with same_members(workers) as membership, patch.object(group_addresses.AddressStore, "get", recorded_get):
        plan("relax gradients").attach(model, torch.optim.SGD(model.parameters(), 0.1), membership=membership).detach()
    return made


def test_a_group_of_members_opens_all_its_connections_at_once(pool: Pool) -> None:
    """Gloo's constructor would connect to one worker after the other."""
    assert all(made and all(made) for made in pool.run(connects_lazily, 3))
