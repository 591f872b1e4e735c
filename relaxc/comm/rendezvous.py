"""The rendezvous of `attach`: the workers meet through the store, and a timeout names each missing worker."""

import hashlib
import json
import socket
import time
import timeit
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

import msgspec
import torch.distributed as dist

from relaxc.base.torch_compat.distributed import PrefixStore, Store, TCPStore, default_store
from relaxc.comm.failure_detector import Process, WaitLog, own_socket
from relaxc.comm.group_addresses import CHECK_INTERVAL
from relaxc.comm.network_interface import route_to, use_interface
from relaxc.comm.open_files import SPARE_FILES, raise_soft_limit
from relaxc.comm.store_reads import read_keys
from relaxc.errors import ExchangeError, WorkerLost

DEFAULT_TIMEOUT = timedelta(minutes=5)
POLL_INTERVAL = 0.02
"""The seconds between two checks of the store."""
SHORT_ROUND_TRIP = 0.02
"""A round trip of fewer seconds is measured more often."""
ANSWER_SECONDS = 5.0
"""The time in which the server of a store must accept a further client."""
START = "init_process_group"
"""The place at which the workers of `relaxc run` first wait for each other."""
LACKS_RELAXC_RUN = ". Either it starts slowly, or it was started without `relaxc run`. Use `relaxc run` on every host"
ABSENT = "absent"
"""The key with the ranks that did not call attach in time. The first worker that gives up writes it."""
ARRIVED = "arrived"
"""The start of the key that each worker writes in `find_interface`."""
REMOTE = "remote"
"""The key with the address of any worker that is not on the store's host."""

_attach_counts: WeakKeyDictionary[Store, Counter[str]] = WeakKeyDictionary()
"""The number of attaches for each store and group name. It is equal on all members, since attach is collective. It
starts at 0 for a new store, as after `destroy_process_group` and `init_process_group`."""
_own_clients: WeakKeyDictionary[Store, Store] = WeakKeyDictionary()


class Rendezvous(NamedTuple):
    """Where the workers of one attach or view find each other, and this worker's place among them."""

    store: Store
    """No earlier attach has used its keys."""
    rank: int
    workers: int
    latency: float | None = None
    """The one-way delay to the store in seconds, if it has been measured already."""
    script_store: Store | None = None
    """The script's own client of the store. On the store's host, this reference keeps the server running."""


def rendezvous_of(group: dist.ProcessGroup | None) -> Rendezvous:
    """Return a new rendezvous of the members of `group` (default: all processes), which must all call this.

    Raises ExchangeError RX0600 if torch.distributed is not initialized or this process is not a member of `group`.
    """
    if not dist.is_available() or not dist.is_initialized():
        raise ExchangeError(
            "RX0600",
            "torch.distributed is not initialized",
            "start the script with torchrun, and call torch.distributed.init_process_group() first, unless "
            "Trainer, accelerate or Lightning does so",
        )
    users_group = group if group is not None else dist.group.WORLD
    rank, workers = dist.get_rank(group), dist.get_world_size(group)
    if users_group is None or rank < 0:
        raise ExchangeError("RX0600", "this process is not in the group", "attach only on the members of `group`")
    # Before any group connects, a process needs a socket per worker for liveness probes, and one if it hosts the store.
    raise_soft_limit(2 * workers + SPARE_FILES)
    store_of_script = default_store()
    counts = _attach_counts.setdefault(store_of_script, Counter())
    counts[users_group.group_name] += 1
    prefix = f"relaxc/{users_group.group_name}/{counts[users_group.group_name]}"
    return Rendezvous(PrefixStore(prefix, own_client(store_of_script)), rank, workers, script_store=store_of_script)


def own_client(store: Store) -> Store:
    """Return relaxc's own client of the script's store, or the script's client if it can't be cloned.

    A client of a TCPStore serves one call at a time, so a thread of the script that waits for a key blocks all others.
    """
    if store not in _own_clients and _accepts_clients(_innermost(store)):
        _own_clients[store] = store.clone()
    return _own_clients.get(store, store)


def _accepts_clients(store: Store) -> bool:
    """Whether `store` is a TCPStore whose server answers. Otherwise a new client would try until its timeout."""
    if not isinstance(store, TCPStore):
        return False
    try:
        socket.create_connection((store.host, store.port), ANSWER_SECONDS).close()
    except OSError:
        return False
    return True


def _innermost(store: Store) -> Store:
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store


def find_interface(rendezvous: Rendezvous, limit: timedelta, place: str = "attach") -> None:
    """Choose the network interface that leads to the store. All workers of `rendezvous` call this.

    The store's own host has no such interface. For example, rank 1 reaches the store from 10.0.0.2, and writes this
    address to the store. Rank 0, on the store's host, waits for the address and takes the interface that leads to it.
    If all workers are on the store's host, Gloo's default stays. If the wait is long, the log says that the worker
    waits in the function `place`.

    Raises ExchangeError RX0602 if a worker does not call this within `limit`.
    """
    store, rank, workers, *_ = rendezvous
    keys = [f"on the host of the store/{r}" for r in range(workers)]
    host = getattr(_innermost(store), "host", "")  # only a TCPStore has a host
    own, is_remote = route_to(host)
    with during_attach(rank):
        if store.check([ABSENT]) and rank not in json.loads(store.get(ABSENT)):
            store.delete_key(ABSENT)  # This rank was there when the key was written, so torchrun has restarted it.
        store.set(f"{ARRIVED}/{rank}", "")
        store.set(REMOTE if is_remote else keys[rank], own)
        if not is_remote:
            wait_for_all(store, rank, limit, keys, lambda: [REMOTE] if store.check([REMOTE]) else keys, place)
            host = store.get(REMOTE).decode() if store.check([REMOTE]) else ""
    use_interface(host)


def wait_for_start(rendezvous: Rendezvous, limit: timedelta) -> None:
    """Wait until all workers have reached init_process_group under `relaxc run`, and log the missing workers.

    A worker without `relaxc run` would later hang or crash in a collective call, with no hint of the cause.

    Raises ExchangeError RX0602 if a worker does not call this within `limit`.
    """
    store, rank, workers, *_ = rendezvous
    keys = [f"started/{r}" for r in range(workers)]
    with during_attach(rank):
        store.set(keys[rank], "")
    wait_for_all(store, rank, limit, keys, place=START)


def withdraw(rendezvous: Rendezvous) -> None:
    """Tell the workers that wait in `make_groups` that this worker won't come. They raise WorkerLost (RX0602)."""
    with suppress(RuntimeError):  # The store may have ended with a lost worker.
        rendezvous.store.set(ABSENT, json.dumps([rendezvous.rank]))


@contextmanager
def withdrawing_after_error(rendezvous: Rendezvous, limit: timedelta | None = None) -> Iterator[None]:
    """Call `withdraw` if the block raises an error that the other workers don't get by themselves.

    With a `limit`, first wait this long for all workers to reach `find_interface`, which clears an earlier withdrawal.
    """
    try:
        yield
    except Exception as error:
        if not isinstance(error, ExchangeError):
            if limit is not None:
                with suppress(RuntimeError):
                    keys = [f"{ARRIVED}/{r}" for r in range(rendezvous.workers)]
                    rendezvous.store.set(keys[rendezvous.rank], "")
                    wait_for_all(rendezvous.store, rendezvous.rank, limit, keys)
            withdraw(rendezvous)
        raise


def meet(store: Store, rank: int, workers: int, limit: timedelta) -> tuple[Store, list[Process]]:
    """Wait for all workers. Return a part of the store that no earlier start has used, and the workers' processes.

    torchrun keeps its store when it restarts the workers, and its agents don't agree on the number of restarts. So a
    key may still name an earlier process. Each worker confirms the processes that it reads, until all confirm the same:

        Rank 0 restarts as process C. The key of rank 1 still names the old process B, so rank 0 confirms (C, B).
        Rank 1 restarts as process D, and confirms (C, D).
        Rank 0 reads the keys again, and confirms (C, D). Both ranks use the hash of (C, D) as their prefix.
    """
    keys = [f"process/{r}" for r in range(workers)]
    store.set(keys[rank], msgspec.json.encode(own_socket().process).decode())
    wait_for_all(store, rank, limit, keys)
    values: list[bytes] = []

    def prefix() -> str:
        return hashlib.sha256(b"".join(values)).hexdigest()[:16]

    def confirm() -> list[str]:
        values[:] = read_keys(store, keys)
        store.set(f"{prefix()}/confirmed/{rank}", "")
        return [f"{prefix()}/confirmed/{r}" for r in range(workers)]

    wait_for_all(store, rank, limit, confirm(), confirm)
    return PrefixStore(prefix(), store), [msgspec.json.decode(value, type=Process) for value in values]


def measure_latency(store: Store) -> float:
    """Return half of the shortest of several round trips to the store, in seconds. A busy machine answers late."""
    measure = partial(timeit.repeat, lambda: store.check([ABSENT]), number=1)
    shortest = min(measure(repeat=2))
    if shortest < SHORT_ROUND_TRIP:  # a late answer matters most here, and repeating is cheap
        shortest = min(shortest, *measure(repeat=10))
    return shortest / 2


def to_timedelta(timeout: timedelta | float | None) -> timedelta:
    """Return the user's `timeout`, or the default. Raises ExchangeError RX0600 if it is not positive."""
    if timeout is None:
        return DEFAULT_TIMEOUT
    limit = timeout if isinstance(timeout, timedelta) else timedelta(seconds=timeout)
    if limit <= timedelta(0):
        raise ExchangeError("RX0600", f"a timeout of {limit.total_seconds():g} s", "give a positive number of seconds")
    return limit


def at_most(limit: timedelta, seconds: float) -> timedelta:
    """Return the shorter of two limits. `seconds` may be infinite."""
    return timedelta(seconds=min(limit.total_seconds(), seconds))


def wait_for_all(
    store: Store,
    rank: int,
    limit: timedelta,
    keys: list[str],
    renew: Callable[[], list[str]] | None = None,
    place: str = "attach",
) -> None:
    """Wait until each rank has written its key. Connecting would also wait, but its error would not name a rank.

    If `renew` is given, it is called after each pause, and returns the keys to wait for from then on.
    """
    started = time.monotonic()
    log = WaitLog(f"rank {rank}")
    cause = LACKS_RELAXC_RUN if place == START else ""

    def absent() -> list[int]:
        return [r for r, key in enumerate(keys) if not store.check([key])]

    with during_attach(rank):
        while not store.check(keys):
            log.update(place, started, lambda: f"rank {', '.join(map(str, absent()))}{cause}")
            missing = absent() if time.monotonic() - started > limit.total_seconds() else []
            if time.monotonic() - started > CHECK_INTERVAL and store.check([ABSENT]):  # it costs a round trip
                missing = json.loads(store.get(ABSENT))
            elif missing:
                store.set(ABSENT, json.dumps(missing))
            if missing:
                store.delete_key(keys[rank])  # or a worker that comes later would find all keys
                raise _absence(rank, missing, limit)
            time.sleep(POLL_INTERVAL)  # store.wait would ignore Ctrl-C
            keys = renew() if renew else keys


def gather_in_store(place: Rendezvous, limit: timedelta, name: str, value: bytes) -> list[bytes]:
    """Return the `value` of each worker, by rank. Raises ExchangeError RX0602 if a worker doesn't come in time."""
    store, rank, workers, *_ = place
    keys = [f"{name}/{r}" for r in range(workers)]
    store.set(keys[rank], value)  # type: ignore[arg-type]  # it takes bytes, too
    wait_for_all(store, rank, limit, keys)
    return read_keys(store, keys)


def _absence(rank: int, missing: Sequence[int], limit: timedelta) -> ExchangeError:
    seconds = f"{limit.total_seconds():g} s"
    reason = (
        f"the other workers waited {seconds} for this one to begin training, and gave up"
        if rank in missing
        else f"rank {', '.join(map(str, missing))} did not begin training within {seconds}"
    )
    help = "check that every worker starts and trains, or raise the `timeout` of init_process_group"
    return WorkerLost("RX0602", f"rank {rank}: {reason}", help)


@contextmanager
def during_attach(rank: int, failure: type[RuntimeError] = RuntimeError) -> Iterator[None]:
    """Report a `failure` within the block as a lost connection."""
    try:
        yield
    except ExchangeError:
        raise
    except failure as error:
        raise connection_lost(rank, error) from error


def connection_lost(rank: int, error: Exception) -> ExchangeError:
    """Return the error for a RuntimeError of torch.distributed during attach."""
    message = f"rank {rank}: the connection to a worker or to the store was lost during attach ({first_line(error)})"
    return WorkerLost("RX0602", message, "restart the run")


def first_line(error: Exception) -> str:
    return (str(error).strip().splitlines() or ["no details"])[0][:160]
