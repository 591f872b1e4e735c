"""Runs the membership protocol for one process: follows the views, and decides which records to write."""

import time
from concurrent.futures import Future
from dataclasses import dataclass, field

import msgspec

from relaxc.base.log import logger
from relaxc.comm.failure_detector import (
    Lost,
    Process,
    Tracker,
    WaitLog,
)
from relaxc.comm.network_interface import REACH_EACH_OTHER
from relaxc.elastic.protocol import (
    LEFT,
    Application,
    Done,
    Join,
    Leave,
    Member,
    Record,
    Report,
    Tally,
    View,
    preferred_view,
    refusal,
)
from relaxc.elastic.store import RunStore
from relaxc.elastic.verdicts import MAX_ANSWER_AGE, Limits, Timers, Verdicts
from relaxc.errors import ExchangeError
from relaxc.worker.setup.signature import Signature

RETURN_TIME = 2.0
"""Seconds that the members of a run need to find a restarted store. No new run begins in a store during this time."""


@dataclass
class Request:
    """The training thread's request for the next view. `iteration` is the argument of `Membership.change`."""

    iteration: int | None
    since: float = field(default_factory=time.monotonic)
    view: Future[View] = field(default_factory=Future)


class Agreement:
    """Follows the views of a run, and takes this process from one view to the next of which it is a member.

    The watcher's thread calls `Agreement.step`. Since each step begins from the log, a record that the store has lost
    is written again.
    """

    def __init__(self, store: RunStore, member: Member, signature: Signature, limits: Limits, tracker: Tracker) -> None:
        self._store = store
        self._member = member
        self._signature = signature
        self._limits = limits
        self._tracker = tracker
        # Other threads set the next five attributes.
        self.request: Request | None = None
        self.last_iteration: int | None = None
        """The number of iterations after which this process leaves."""
        self.is_detaching = self.is_done = False
        self.leave_reason: str | None = None
        """Set to the reason when this process leaves the run at once."""
        self.has_left = False
        """Whether the log shows that this process has left."""
        self._entered = View(0)
        """The last view that the training thread has received."""
        self._run_iteration = 0
        self._has_written = False
        self._wait_log = WaitLog(member.name)
        self._checked_at = time.monotonic()
        self._follow(View(0))

    def _follow(self, view: View) -> None:
        """Switch to the log of `view`, and reset all timers."""
        self.view = view
        self._timers = Timers()
        self._logged = set[str]()
        self._awaits_checkpoint = False
        self._verdicts = Verdicts(self._member, self._tracker, self._limits)

    # --- the published view

    def restore(self, iteration: int) -> None:
        """Write the keys that the store may have lost. Called after each new connection.

        This worker has finished `iteration` iterations.
        """
        self._store.set(f"signature/{self._member.signature_hash}", msgspec.json.encode(self._signature))
        known = max(self._run_iteration, self.view.lost_iterations, self._iterations_of(self.view, iteration))
        self._store.read_view()
        if known and self._store.published == View(0):
            self._store.set("iteration", b"%d" % known)
        self._follow(self.view)  # the time without a store must not count against any process
        self.publish(self.view, iteration)

    def _iterations_of(self, view: View, iteration: int) -> int:
        """Return how many iterations the run of `view` has finished at least. This worker has finished `iteration`."""
        return max(view.iteration, iteration if view.run and view.run == self._entered.run else 0)

    def publish(self, view: View, iteration: int) -> None:
        """Publish `view` unless `preferred_view` chooses the view in the store, and follow the chosen view."""
        while (published := self._store.published) != view:
            found = published or View(0)
            is_other_run = bool(view.number and found.number) and view.run != found.run
            found_iterations = max(found.iteration, self._store.read_iteration()) if is_other_run else 0
            view = preferred_view(view, found, self._iterations_of(view, iteration), found_iterations)
            if view == found:
                break
            self._store.replace_view(view)
        if view != self.view:
            self._log_joins(view)
            self._follow(view)

    # --- the log

    def to_ask(self, tally: Tally) -> dict[Process, float]:
        """Return the processes whose liveness sockets to ask, as `Verdicts.to_ask` does."""
        request = self.request
        waits_since = None
        if request is not None:
            waits_since = request.since
        elif self.is_done:
            waits_since = 0.0
        is_concerned = self._member.id in tally.present or request is not None
        return self._verdicts.to_ask(tally, waits_since) if is_concerned else {}

    def step(self, tally: Tally, iteration: int, is_training: bool) -> list[Record]:
        """Act on the log of `self.view`, and return the records to append to it.

        This worker has finished `iteration` iterations. `is_training` tells whether its last iteration was recent.
        """
        self._log_losses(tally)
        if tally.next_view is not None:
            self.publish(tally.next_view, iteration)
        request = self.request
        own = self._member.id
        if self.leave_reason is not None:
            return self._departure_records(tally, self.leave_reason) if self.view == tally.view else []
        if request is not None and self.view != self._entered and self.view.rank(own) is not None:
            self._entered = self.view
            self.request = None
            request.view.set_result(self.view)
            return []
        if self.view != tally.view:
            return []
        try:
            if request is not None:
                self._check_request(tally, request)
            if own in tally.present:
                is_active = request is not None or (is_training and not self.is_detaching)
                verdicts = self._verdicts.of_present_process(tally, is_active)
                return [*(verdicts or self._verdicts.links(tally)), *self._own_records(tally, request)]
            return [] if request is None else self._ask_to_join(tally, request)
        except ExchangeError as error:
            assert request is not None
            self.request = None
            request.view.set_exception(error)
            return []

    def _own_records(self, tally: Tally, request: Request | None) -> list[Record]:
        own = self._member.id
        last = self.last_iteration
        records: list[Record] = []
        if request is not None and own not in tally.reports:
            records.append(Report(own, request.iteration))
        if request is None and last is not None and own not in tally.leaves:
            records.append(Leave(own, last))
        if request is None and self.is_done and own not in tally.done:
            records.append(Done(own))
        return records

    def _departure_records(self, tally: Tally, reason: str) -> list[Record]:
        """Return the records by which this process declares itself lost. Sets `has_left` once none is needed."""
        own = self._member.id
        is_known = own in tally.present or own in tally.applicants
        has_nothing_to_report = not is_known and (self._has_written or not self.view.number)
        if tally.is_finished or has_nothing_to_report:
            self.has_left = True
            return []
        self._has_written = True
        # The members ignore the records of an unknown process, so an `Application` must precede its `Lost`.
        application = [] if is_known else [Application(self._member)]
        return [*application, Lost(own, own, reason)]

    def _ask_to_join(self, tally: Tally, request: Request) -> list[Record]:
        """Return an `Application` first, and a `Join` once this process and all present ones reach each other.

        Each `Application` obliges the members to write a `LinkReport`, so repeating it finds members that have died.
        With `heartbeat_timeout` = 10, this process applies at 0 s. Ranks 0 and 1 report at 1 s, and are killed. This
        process applies again at 20 s, gets neither a report nor an answer, and declares both ranks lost at 30 s.
        """
        own = self._member.id
        heartbeat_timeout, timeout = self._limits
        now = time.monotonic()
        if not self.view.number:
            is_early = now - (self._store.connected_at or now) < RETURN_TIME and not tally.count
            has_checkpoint = request.iteration or any(tally.reports.values())
            self._awaits_checkpoint = not has_checkpoint and bool(self._store.get("resume"))
            return [] if is_early or self._awaits_checkpoint or self._store.published is None else self._join(request)
        self._refuse_unreachable(tally, request)
        since_application = self._timers.seconds("applied", own in tally.applicants)
        if own not in tally.applicants or since_application >= 2 * max(heartbeat_timeout, MAX_ANSWER_AGE):
            self._timers.pop("applied", None)
            self._has_written = True
            return [Application(self._member)]
        for id, history in self._verdicts.histories(tally).items():
            reaches_this_process = not tally.owes_link_report(id) and own not in tally.unreached(id)
            if not reaches_this_process or history.no_answer or history.answer is None:
                return list(self._verdicts.of_applicant(tally))
            if history.answer.stuck > heartbeat_timeout and now - request.since < timeout:
                return []  # a join would make all members wait for the member that hangs
        return self._join(request)

    def _join(self, request: Request) -> list[Record]:
        self._run_iteration = self._store.read_iteration()
        self._has_written = True
        return [Join(self._member, request.iteration, self._run_iteration)]

    # --- errors

    def _refuse_unreachable(self, tally: Tally, request: Request) -> None:
        """Raises RX0652 if this process and a member that is alive can't reach each other.

        A process that has been a member waits until the timeout, since its links have worked before.
        """
        own = self._member.id
        histories = self._verdicts.histories(tally)
        is_new = not self._entered.number
        is_late = time.monotonic() - request.since > self._limits.timeout
        unreached = {id: h for id, h in histories.items() if h.no_answer is not None and not tally.owes_link_report(id)}
        if any(
            is_late or (is_new and history.silence >= self._limits.heartbeat_timeout) for history in unreached.values()
        ):
            names = ", ".join(f"{tally.present[id].name} at {tally.present[id].process.address}" for id in unreached)
            raise ExchangeError("RX0652", f"this worker can't connect to {names}", REACH_EACH_OTHER)
        was_stopped = time.monotonic() - self._checked_at > MAX_ANSWER_AGE
        self._checked_at = time.monotonic()
        if own in tally.refused and (is_new or is_late) and not was_stopped:
            message = f"the members of the run can't connect to this worker at {self._member.process.address}"
            raise ExchangeError("RX0652", message, REACH_EACH_OTHER)

    def _check_request(self, tally: Tally, request: Request) -> None:
        """Raises an error if this process can't become a member of the next view. Logs a long wait."""
        timeout = self._limits.timeout
        # A late worker would wait in vain, or train on from its old weights.
        if tally.is_finished and not tally.is_resumed_by(self._member):
            raise ExchangeError(
                "RX0651",
                "the run has finished without this worker: its members have called detach()",
                "to continue it, first start a worker that has the checkpoint of its last step. "
                "To begin a new run, restart the store, or pass another `run=` to membership() or ElasticCallback()",
            )
        if not self.view.accepts(self._member):
            raise self._refusal(self.view.members[0])
        waiting_for = tally.waiting_for if self._member.id in tally.reports else "admission"
        self._wait_log.update("the change of members", request.since, lambda: self._describe(tally, waiting_for))
        if self._timers.seconds("too few", waiting_for == "workers") > timeout:
            raise self._too_few(tally)
        is_outside = self.view.rank(self._member.id) is None or waiting_for == "admission"
        if self._timers.seconds("outside", is_outside and waiting_for != "workers") > 2 * timeout:
            raise ExchangeError(
                "RX0721",
                f"this worker has waited {2 * timeout:g} s to join, for {self._describe(tally, waiting_for)}",
                "end the members that hang, or start the store again",
            )

    def _refusal(self, other: Member) -> ExchangeError:
        return refusal(self._member, self._signature, other, self._store.get(f"signature/{other.signature_hash}"))

    def _too_few(self, tally: Tally) -> ExchangeError:
        if different := [member for member in tally.present.values() if member.signature != self._member.signature]:
            return self._refusal(different[0])
        lost = "".join(f"; {tally.processes[id].name} is lost: {reason}" for id, reason in tally.lost.items())
        message = f"{len(tally.reports)} of at least {self._member.min_workers} workers"
        help = "start more workers, or lower `min_workers`"
        return ExchangeError("RX0650", f"{message} within {self._limits.timeout:g} s{lost}", help)

    # --- messages for the logger

    def _describe(self, tally: Tally, waiting_for: str | None) -> str:
        """Return a description of the processes or the event that this process waits for."""
        if self._store.published is None:
            return "a member that repairs the malformed key `view` in the store"
        if self._awaits_checkpoint:
            return "a worker with a checkpoint, since the store was started with --resume"
        if waiting_for == "workers":
            return f"more workers ({len(tally.candidates)} of at least {self._member.min_workers})"
        unreported = tally.present.keys() - tally.reports.keys()
        awaited = {id: h for id, h in self._verdicts.histories(tally).items() if id in unreported or h.no_answer}
        known = tally.present | tally.applicants
        parts = (f"{self.view.describe(known[id])} ({h.describe(known[id].process)})" for id, h in awaited.items())
        return ", ".join(parts) or "the store"

    def _log_losses(self, tally: Tally) -> None:
        """Log the lost and refused processes, if this process is the first remaining one or is lost itself."""
        own = self._member.id
        is_first = next(iter(tally.present), None) == self._member.id
        for id, reason in tally.lost.items():
            if (is_first or (id == own and self.leave_reason is None)) and self._should_log(f"lost {id}"):
                name = self.view.describe(tally.processes[id])
                if reason == LEFT:
                    logger.info("%s has left the run", name)
                else:
                    logger.warning("%s is lost: %s", name, reason)
        for id, (member, reason) in tally.refused.items():
            if is_first and self._should_log(f"refused {id}"):
                logger.warning("%s can't join: %s", member.name, reason)
        if self.view.number or own not in tally.present:
            return
        for id, member in tally.present.items():
            if member.signature != self._member.signature and self._should_log(f"differs {id}"):
                logger.warning("this worker can't begin a run with %s: %s", member.name, self._refusal(member).message)

    def _should_log(self, event: str) -> bool:
        """Return True the first time that `event` occurs in the current view."""
        is_new = event not in self._logged
        self._logged.add(event)
        return is_new

    def _log_joins(self, view: View) -> None:
        """Log each new member of a run that has begun, on rank 0 and on the new member itself."""
        if self.view.number and view.run != self.view.run:
            logger.warning("the store has an older run again, which is further on; this worker joins that run")
        elif self.view.number:
            for member in view.members:
                if member not in self.view.members and self._member in (view.members[0], member):
                    logger.info("%s has joined; the run has %d workers", view.describe(member), len(view.members))
