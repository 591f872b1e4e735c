"""`relaxc.membership`: a worker's part in the views of a run (protocol.py)."""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import msgspec
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, TCPStore  # not exported to type checkers

from relaxc.errors import ExchangeError
from relaxc.runtime.comm.failure import first_line
from relaxc.runtime.comm.process_groups import Rendezvous, to_timedelta
from relaxc.runtime.detection.detector import SILENT, FailureDetector, Lost
from relaxc.runtime.detection.liveness import own_socket
from relaxc.runtime.detection.tracker import Tracker
from relaxc.runtime.membership.agreement import Agreement, Limits
from relaxc.runtime.membership.back_off import Start, count_start, seconds_to_wait
from relaxc.runtime.membership.protocol import Tally
from relaxc.runtime.membership.replica import Replica, ShardedReplica
from relaxc.runtime.membership.store import RunStore, ViewStore
from relaxc.runtime.membership.view import View
from relaxc.runtime.membership.watcher import EXIT_TIMEOUT, CurrentView, Watcher

LAZY_GLOO = "TORCH_GLOO_LAZY_INIT"


class Membership:
    """This process's part in a run whose workers come and go. It replaces `init_process_group`.

    A process isn't a member yet when this object exists: all others have to wait for a process that joins, so it
    announces itself with its first `change()`, which `attach(membership=)` calls as soon as the model and the plan are
    ready. `view`, `rank`, `workers` and the default process group of torch.distributed exist from then on.
    """

    def __init__(
        self, store: Any, *, min_workers: int = 1, silent: float = SILENT, timeout: timedelta | float | None = None,
        backend: str = "gloo", name: str | None = None, replica: Replica | None = None,
    ) -> None:  # fmt: skip
        """`store` has the keys of this run only. The other arguments are the arguments of `membership`."""
        self.iteration = 0
        """How many iterations this worker has finished. The attached plan writes it after each. Set it before attach if
        the model comes from a checkpoint: that is used if no worker has the weights of the run any more."""
        self.left_out_count = 0
        """How many iterations this worker has left out, because the members changed."""
        self.min_workers, self.timeout = min_workers, to_timedelta(timeout)
        self._silent, self.backend = silent, backend
        self._store = RunStore(store, self.timeout.total_seconds())
        name = name or f"{socket.gethostname()}/{os.environ.get('LOCAL_RANK', '0')}"
        self.replica = replica or Replica()
        self._member = self.replica.member(name)
        self._tracker = Tracker()  # shared by all views, so that a silence is not timed anew in each view
        self.detector: FailureDetector | None = None  # of the current view
        self.rendezvous: Rendezvous | None = None  # of the current view
        self._current = CurrentView(View(0))
        self._view_store: ViewStore | None = None
        """Keeps the Python store alive. torch holds only its C++ base object, which calls the Python methods."""
        self._check_min_workers()
        self._check_shards()
        of_thread = RunStore(store.clone(), self.timeout.total_seconds())  # Calls on one connection block each other.
        self._watcher = Watcher(of_thread, lambda: self.iteration)

    def _check_min_workers(self) -> None:
        """Workers with different limits would not agree on a view."""
        if self.min_workers < 1:
            raise ExchangeError("RX0653", f"min_workers is {self.min_workers}", "give a number from 1")
        common = int(self._store.set_default("min_workers", str(self.min_workers)))
        if common != self.min_workers:
            raise ExchangeError(
                "RX0653", f"min_workers is {self.min_workers} here and {common} in the run",
                "give all workers the same number",
            )  # fmt: skip

    def _check_shards(self) -> None:
        """Each shard exchanges its part with the same shard of the other members."""
        own = f"a replica of {self.replica.shards} shards" if self.replica.is_sharded else "one process"
        if (common := self._store.set_default("member", own)) != own:
            raise ExchangeError(
                "RX0740", f"this member is {own}, and each member of the run is {common}",
                "start all members with the same `sharded=` and `--nproc-per-node`, or give this one another `run=`",
            )  # fmt: skip

    @property
    def store(self) -> Any:
        """The store of the run.

        Returns:
            A `torch.distributed.Store` with the keys of this run only.

        Example:
            >>> membership.store.set("best_loss", "0.25")
        """
        return self._store.store

    @property
    def view(self) -> View:
        """The current view.

        Returns:
            The view's `number`, which each change increases, and its `members` in the order of their ranks.

        Raises:
            ExchangeError: (RX0600) This process has not joined the run yet.

        Example:
            >>> membership.view.number
            1
        """
        if not self._current.view.number:
            raise ExchangeError(
                "RX0600", "this process has not joined the run yet",
                "use the view after `attach(membership=...)`, which joins when this worker is ready to train",
            )  # fmt: skip
        return self._current.view

    @property
    def rank(self) -> int:
        """This worker's rank, which may change when workers fail or join.

        Returns:
            The rank in the current view.

        Raises:
            ExchangeError: (RX0600) This process has not joined the run yet.

        Example:
            >>> torch.save(model.state_dict(), f"model{membership.rank}.pt")
        """
        rank = self.view.rank(self._member.id)
        assert rank is not None
        return rank

    @property
    def workers(self) -> int:
        """The number of workers, which changes when workers fail or join.

        Returns:
            The number of members of the current view.

        Raises:
            ExchangeError: (RX0600) This process has not joined the run yet.

        Example:
            >>> samples_per_worker = 256 // membership.workers
        """
        return len(self.view.members)

    @property
    def change_requested(self) -> bool:
        """Whether the current view has ended, because a member has failed or a process wants to join.

        Returns:
            A flag, which the training thread reads before each iteration and while it waits.

        Example:
            >>> membership.change_requested
            False
        """
        return self._current.has_ended

    def change(self, iteration: int | None = None) -> View:
        """Join the run, or end the current view, and wait until the next view has formed. An attached plan calls it.

        The default process group of torch.distributed is replaced by a group of the new members. Give up all groups
        that were made from the old group before the call. If a member fails before the plan is attached in the new
        view, call this method again.

        Args:
            iteration: The number of iterations that this worker has finished. None if the worker lacks the state of the
                run: it joins without a checkpoint, or has received only a part of the state.

        Returns:
            The new view.

        Raises:
            ExchangeError: RX0600 if `init_process_group` was called, RX0604 if the store is lost, RX0650 if there are
                fewer than `min_workers` until the timeout, RX0651 if no worker has the state of the run any more,
                RX0652 if this worker can't connect to the others.

        Example:
            >>> membership = relaxc.membership(address, run="without a plan")
            >>> len(membership.change().members)
            1
            >>> membership.close()
        """
        if dist.is_initialized() and not self._current.view.number and not self.replica.is_sharded:
            raise ExchangeError(
                "RX0600", "a membership makes the process groups itself", "remove the call of init_process_group"
            )
        own_socket().start()
        self._current.abort()
        if not self.replica.is_sharded:
            _close_default_group()
        view = self.replica.on_first(lambda: self._agree(iteration), View)
        self._current = CurrentView(view)
        self.detector = self.replica.make_detector(view, self.rank, self._silent, self._tracker)
        self.detector.call = "the change of members"
        self._watcher.watch(self._current, self.detector)
        self._make_default_group()
        return self.view

    def _agree(self, iteration: int | None) -> View:
        view = self._current.view
        if not view.number:
            view = self._store.last_view()
            self._wait_before_joining(view)
        limits = Limits(self.min_workers, self._silent, self.timeout.total_seconds())
        return Agreement(self._store, self._member, view, limits, self._tracker).reach(iteration)

    def _wait_before_joining(self, view: View) -> None:
        """Wait if the processes before this one have joined the run and failed again and again."""
        if not view.number:
            return
        key = f"start/{self._member.process.host}/{self._member.name}"
        text = self._store.get(key)
        start = count_start(msgspec.json.decode(text, type=Start) if text else None, time.time())
        if seconds := seconds_to_wait(start):
            warnings.warn(
                f"{start.count} processes of {self._member.name} have joined the run and failed soon after. "
                f"All workers stop for each, so this one waits {seconds:g} s",
                stacklevel=3,
            )
            time.sleep(seconds)
        self._store.set(key, msgspec.json.encode(msgspec.structs.replace(start, time=time.time())).decode())

    def _make_default_group(self) -> None:
        """Make the rendezvous and the default process group of the current view."""
        current, seconds = self._current, self.timeout.total_seconds()
        self._view_store = ViewStore(PrefixStore(f"view/{current.view.number}", self.store), seconds, current.check)
        of_shard = PrefixStore(f"shard/{self.replica.shard}", self._view_store)
        self.rendezvous = Rendezvous(of_shard, self.rank, self.workers)
        if self.replica.is_sharded:  # the default group is the replica's
            return
        # torch names process groups by their number, and also counts the groups that could not connect.
        dist.distributed_c10d._world.group_count = 0  # noqa: SLF001 - destroy_process_group does the same
        hook = sys.excepthook
        with _lazy_gloo():
            dist.init_process_group(
                self.backend, store=self._view_store, rank=self.rank, world_size=self.workers, timeout=self.timeout
            )  # fmt: skip
        sys.excepthook = hook  # torch would add "[rank0]: " to each line of a traceback, once for each view

    def set_abort_callback(self, abort: Callable[[], None]) -> None:
        """Set the function that aborts the connections of the current view. An attached plan sets its own function.

        Args:
            abort: Called when a member of the view is lost or has left it, possibly from another thread.

        Example:
            >>> membership.set_abort_callback(lambda: print("a member is gone"))
        """
        self._current.abort_connections = abort

    def lost_and_waiting_ranks(self) -> tuple[set[int], set[int]]:
        """Look up the members that have left the current view.

        Returns:
            The ranks that are lost, and the ranks that wait for the next view.

        Example:
            >>> membership.lost_and_waiting_ranks()
            (set(), set())
        """
        tally = Tally(self.view, self._store.read_log(self.view.number))
        ranks = {member.id: rank for rank, member in enumerate(self.view.members)}
        return {ranks[id] for id in ranks if id in tally.lost}, {ranks[id] for id in ranks if id in tally.reports}

    def close(self) -> None:
        """Leave the run. The others continue without this worker. `relaxed.detach()` calls this method.

        Example:
            >>> membership = relaxc.membership(address, run="short")
            >>> membership.close()
        """
        self._watcher.stop()
        self.replica.close()
        if self._current.view.number and self.replica.shard == 0:
            self._store.append(self._current.view.number, Lost(self._member.id, self._member.id, "it has left the run"))
        if not self.replica.is_sharded:
            _close_default_group().join(EXIT_TIMEOUT)


@contextmanager
def _lazy_gloo() -> Iterator[None]:
    """Let new Gloo groups connect at their first use, so that creating one never waits for a failed member."""
    before = os.environ.get(LAZY_GLOO, "0")
    os.environ[LAZY_GLOO] = "1"
    try:
        yield
    finally:
        os.environ[LAZY_GLOO] = before


def _close_default_group() -> threading.Thread:
    """Close the default process group in another thread. Gloo waits there for exchanges that were given up, until the
    timeout if the other worker was stopped."""
    groups = [dist.group.WORLD]
    if dist.is_initialized():
        dist.destroy_process_group()
    closing = threading.Thread(target=groups.clear, name="close group", daemon=True)
    closing.start()
    return closing


def membership(
    address: str, *, min_workers: int = 1, silent: float = SILENT, timeout: timedelta | float | None = None,
    run: str = "", backend: str = "gloo", sharded: bool = False,
) -> Membership:  # fmt: skip
    """Take part in a run whose workers may fail and join. Call it instead of `init_process_group`.

    It returns at once. `plan.attach(..., membership=)` joins the run when this worker is ready to train.

    Args:
        address: `host:port` of the run's store: the address in `torchrun --rdzv-endpoint`, or of `relaxc store`.
        min_workers: The run begins with this many workers, and waits while it has fewer. The same on all workers.
        silent: Seconds without an answer after which a worker is excluded. A slow worker that answers is not excluded.
        timeout: Seconds for any other wait, for example for `min_workers`. Default: 5 minutes.
        run: The name of the run, if the store serves several, one after the other or at the same time.
        backend: The backend of the process groups, as for `init_process_group`.
        sharded: Whether this member is a replica that FSDP2 shards over all processes of its torchrun. The call then
            makes the default process group of these processes, which stays while the members change.

    Returns:
        The membership to pass to `attach`.

    Raises:
        ExchangeError: RX0604 if the store can't be reached within `timeout`, RX0653 for wrong arguments, RX0669 with
            torch 2.7, RX0740 if the members of the run have another number of shards.

    Example:
        >>> membership = relaxc.membership(address)  # such as "host0:29400"
        >>> relaxed = plan.attach(model, optimizer, membership=membership)
        >>> while relaxed.iterations < 3:
        ...     train_step()
        >>> relaxed.detach()
    """
    if not hasattr(TCPStore, "clone"):  # torch 2.8 brought this method, and Gloo groups that connect at their first use
        raise ExchangeError("RX0669", "a membership needs torch 2.8 or newer", "pip install 'torch>=2.8'")
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal():
        raise ExchangeError("RX0653", f"{address!r} is no address of a store", 'write it as "host:port"')
    limit = to_timedelta(timeout)
    try:
        store = TCPStore(host.strip("[]"), int(port), is_master=False, wait_for_workers=False, timeout=limit)
    except RuntimeError as error:
        raise ExchangeError(
            "RX0604", f"there is no store at {address} ({first_line(str(error))})",
            "start torchrun on that host first, or `relaxc store`",
        ) from error  # fmt: skip
    return Membership(
        PrefixStore(f"relaxc/{run}", store), min_workers=min_workers, silent=silent, timeout=limit, backend=backend,
        replica=ShardedReplica(limit) if sharded else None,
    )  # fmt: skip
