"""Carries out the protocol: reports or joins, and waits until the members of a view are ready to connect."""

from __future__ import annotations

import time
from functools import partial
from math import inf
from typing import NamedTuple

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.runtime.detection.liveness import NoAnswer
from relaxc.runtime.detection.tracker import Tracker
from relaxc.runtime.detection.waits import WaitLog
from relaxc.runtime.membership.protocol import Join, Ready, Record, Tally, next_record, next_view
from relaxc.runtime.membership.store import POLL_INTERVAL, RUN_FINISHED, RunStore
from relaxc.runtime.membership.view import Member, View

ASK_INTERVAL = 0.1
"""Seconds between two questions to a process that answers."""


class Limits(NamedTuple):
    """The user's limits, in workers and seconds (membership.py)."""

    min_workers: int
    silent: float
    timeout: float


class Agreement:
    """Takes a process from one view to the next view of which it is a member."""

    def __init__(self, store: RunStore, member: Member, view: View, limits: Limits, tracker: Tracker) -> None:
        """`view` is the view that the process leaves, or the latest view that it knows if it isn't a member."""
        self._store, self._member, self._tracker = store, member, tracker
        self._min_workers, self._silent, self._timeout = limits
        self._run_iteration = store.read_iteration()
        self._first, self._started, self._wait_log = view, time.monotonic(), WaitLog(member.name)
        self._logged: set[str] = set()
        self._begin(view)

    def _begin(self, view: View) -> None:
        self._view, self._obstacle, self._since = view, "", time.monotonic()

    def reach(self, iteration: int | None) -> View:
        """Return the next view of which this process is a member, as soon as all members are ready to connect."""
        while True:
            self._refuse_finished_run()
            records = self._store.read_log(self._view.number)
            tally = Tally(self._view, records)
            self._log_losses(tally)
            if (view := next_view(self._view, records, self._min_workers)) is not None:
                self._log_joins(view)
                self._store.begin(view)
                self._begin(view)
                continue
            leaves = self._view is self._first
            is_member = self._member.id in tally.processes and self._member.id not in tally.reports
            if not leaves and is_member and tally.obstacle(self._min_workers) is None:
                return self._view
            lost = self._find_lost(tally)
            record = next_record(
                self._member, iteration, tally, lost, leaves=leaves, run_iteration=self._run_iteration
            )  # fmt: skip
            if record is not None and not self._is_held_back(record, tally):
                self._store.append(self._view.number, record)
                continue
            self._check_progress(tally)
            self._wait_log.update("the change of members", self._started, partial(self._describe_awaited, tally))
            time.sleep(POLL_INTERVAL)

    def _refuse_finished_run(self) -> None:
        """Raises RX0651 if the run has finished. A late worker would wait in vain, or train on from its old weights."""
        if self._store.get(RUN_FINISHED):
            raise ExchangeError(
                "RX0651", "the run has finished without this worker: its members have called detach()",
                "to begin a new run, start the store again, or give relaxc.membership another `run=`",
            )  # fmt: skip

    def _others(self, tally: Tally) -> list[Member]:
        return [m for id, m in tally.processes.items() if id != self._member.id and id not in tally.lost]

    def _find_lost(self, tally: Tally) -> dict[str, str]:
        """Ask all other processes, and return the lost ones with the reason."""
        self._tracker.ask((member.process for member in self._others(tally)), ASK_INTERVAL)
        is_member, lost = self._view.rank(self._member.id) is not None or not self._view.number, {}
        for member in self._others(tally):
            history = self._tracker[member.process]
            # A process that joins may itself be the one without a network. So it declares a process lost only
            # if that process refuses connections while the run stands still, as after a restart of all workers.
            decides = is_member or (history.no_answer is NoAnswer.REFUSED and not self._run_advances())
            if reason := history.verdict(self._silent if decides else inf):
                lost[member.id] = reason
        if self._obstacle == "records" and self._waited > self._timeout:
            lost.update(dict.fromkeys(tally.awaited, f"it was not ready for the next view within {self._timeout:g} s"))
        return lost

    @property
    def _waited(self) -> float:
        """Seconds since the last progress."""
        return time.monotonic() - self._since

    def _run_advances(self) -> bool:
        return self._store.read_iteration() != self._run_iteration

    def _is_held_back(self, record: Record, tally: Tally) -> bool:
        """Whether `record` has to wait, since a process does not answer.

        A member would wait for that process in Gloo's connect. A process that joins would stop the others again and
        again; if they make no progress either, they have failed.
        """
        if not isinstance(record, Join | Ready) or not any(
            self._tracker[m.process].no_answer for m in self._others(tally)
        ):
            return False
        if isinstance(record, Ready) or self._waited < self._timeout:
            return True
        if not self._run_advances():
            return False
        addresses = [f"{m.name} at {m.process.host}:{m.process.port}" for m in self._view.members]
        raise ExchangeError(
            "RX0652", f"this worker can't connect to the members of the run: {', '.join(addresses)}",
            "let the workers reach each other on all ports, or set GLOO_SOCKET_IFNAME to the network interface",
        )  # fmt: skip

    def _log_losses(self, tally: Tally) -> None:
        """Log each lost process on the first remaining process, and on the lost process itself."""
        first = next((id for id in tally.processes if id not in tally.lost), None)
        for id in tally.lost.keys() - self._logged:
            if self._member.id in (first, id):
                self._logged.add(id)
                logger.warning("%s is lost: %s", self._view.describe(tally.processes[id]), tally.lost[id])

    def _log_joins(self, view: View) -> None:
        """Log each new member of a run that has begun, on rank 0 and on the new member itself."""
        for member in view.members if self._view.number else ():
            if member not in self._view.members and self._member in (view.members[0], member):
                logger.info("%s has joined; the run has %d workers", view.describe(member), len(view.members))

    def _describe_awaited(self, tally: Tally) -> str:
        awaited = [m for m in self._others(tally) if m.id in tally.awaited or self._tracker[m.process].no_answer]
        if not awaited and self._obstacle == "state":
            return "a worker that has the weights of the run"
        names = ", ".join(f"{self._view.describe(member)} ({self._tracker[member.process]})" for member in awaited)
        return names or f"more workers ({len(tally.reports)} of at least {self._min_workers})"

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
