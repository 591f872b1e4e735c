"""Carries out the protocol: reports or joins, and waits until the members of a view are ready to connect."""

from __future__ import annotations

import time
from typing import NamedTuple

from relaxc.errors import ExchangeError
from relaxc.runtime.membership.liveness_tracker import LivenessTracker
from relaxc.runtime.membership.protocol import Join, Tally, next_record, next_view
from relaxc.runtime.membership.store import POLL_INTERVAL, RUN_FINISHED, RunStore
from relaxc.runtime.membership.view import Member, View


class Limits(NamedTuple):
    """The user's limits, in workers and seconds (membership.py)."""

    min_workers: int
    silent: float
    timeout: float


class Agreement:
    """Takes a process from one view to the next view of which it is a member."""

    def __init__(self, store: RunStore, member: Member, view: View, limits: Limits) -> None:
        """`view` is the one that the process leaves. If the process isn't a member, it is the latest one that it
        knows."""
        self._store, self._member = store, member
        self._min_workers, self._silent, self._timeout = limits
        self._run_iteration = store.read_iteration()
        self._first = view
        self._begin(view)

    def _begin(self, view: View) -> None:
        self._view, self._obstacle, self._since = view, "", time.monotonic()
        # The members decide about silent workers. A process that joins may itself be the one without a network.
        is_member = view.rank(self._member.id) is not None or not view.number
        self._tracker = LivenessTracker(self._silent if is_member else float("inf"))

    def reach(self, iteration: int | None) -> View:
        """Return the next view of which this process is a member, as soon as all members are ready to connect."""
        while True:
            self._refuse_finished_run()
            records = self._store.read_log(self._view.number)
            if (view := next_view(self._view, records, self._min_workers)) is not None:
                self._store.begin(view)
                self._begin(view)
                continue
            tally, leaves = Tally(self._view, records), self._view is self._first
            is_member = self._member.id in tally.processes and self._member.id not in tally.reports
            if not leaves and is_member and tally.obstacle(self._min_workers) is None:
                return self._view
            lost = self._find_lost(tally)
            record = next_record(
                self._member, iteration, tally, lost, leaves=leaves, run_iteration=self._run_iteration
            )  # fmt: skip
            if record is not None and not (isinstance(record, Join) and self._is_cut_off()):
                self._store.append(self._view.number, record)
                continue
            self._check_progress(tally)
            time.sleep(POLL_INTERVAL)

    def _refuse_finished_run(self) -> None:
        """Raises RX0651 if the run has finished. A late worker would wait in vain, or train on from its old weights."""
        if self._store.get(RUN_FINISHED):
            raise ExchangeError(
                "RX0651", "the run has finished without this worker: its members have called detach()",
                "to begin a new run, start the store again, or give relaxc.membership another `run=`",
            )  # fmt: skip

    def _find_lost(self, tally: Tally) -> dict[str, str]:
        others = [m for id, m in tally.processes.items() if id != self._member.id and id not in tally.lost]
        lost = dict(self._tracker.find_lost(others))
        if self._obstacle == "records" and self._waited > self._timeout:
            lost.update(dict.fromkeys(tally.awaited, f"it was not ready for the next view within {self._timeout:g} s"))
        return lost

    @property
    def _waited(self) -> float:
        """Seconds since the last progress."""
        return time.monotonic() - self._since

    def _is_cut_off(self) -> bool:
        """Whether this process wants to join, but can't reach a member. It must not join then, since it would stop the
        others again and again. If the others make no progress either, they have failed."""
        if not self._tracker.silent:
            return False
        if self._waited < self._timeout:
            return True
        if self._store.read_iteration() == self._run_iteration:
            return False
        addresses = [f"{m.name} at {m.process.host}:{m.process.port}" for m in self._view.members]
        raise ExchangeError(
            "RX0652", f"this worker can't connect to the members of the run: {', '.join(addresses)}",
            "let the workers reach each other on all ports, or set GLOO_SOCKET_IFNAME to the network interface",
        )  # fmt: skip

    def _check_progress(self, tally: Tally) -> None:
        """Raises an error if the run has lacked workers or its state for the timeout."""
        obstacle = tally.obstacle(self._min_workers) or ""
        if obstacle != self._obstacle:
            self._obstacle, self._since = obstacle, time.monotonic()
        if obstacle in {"", "records"} or self._waited < self._timeout:
            return
        lost = "".join(f"; {tally.processes[id].name} is lost: {reason}" for id, reason in tally.lost.items())
        if obstacle == "workers":
            raise ExchangeError(
                "RX0650",
                f"{len(tally.reports)} of at least {self._min_workers} workers within {self._timeout:g} s{lost}",
                "start more workers, or lower `min_workers`",
            )  # fmt: skip
        raise ExchangeError(
            "RX0651",
            f"the run has finished {tally.run_iteration} iterations, and no worker has its weights any more{lost}",
            "load a checkpoint and set `membership.iteration` before attach, or begin a new run with another `run=`",
        )
