"""Runs the membership protocol for one process: declares processes failed, and appends its records to the log."""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

import msgspec

from relaxc.base.log import logger
from relaxc.comm.failure_detector import (
    ENDED,
    Answer,
    FailureDetector,
    History,
    Lost,
    NoAnswer,
    Poller,
    Process,
    Tracker,
    WaitLog,
    own_socket,
)
from relaxc.comm.network_interface import REACH_EACH_OTHER
from relaxc.elastic.protocol import (
    LEFT,
    Application,
    Done,
    Join,
    Leave,
    LinkReport,
    Member,
    Record,
    Report,
    Tally,
    View,
    preferred_view,
    refusal,
)
from relaxc.elastic.store import CurrentView, RunStore, StoreLostError, parse_log
from relaxc.errors import ExchangeError
from relaxc.worker.setup.facts import Facts

LINK_REPORT_TIME = 2.5
"""Seconds in which a process that is alive reads that it was named, asks all others and writes its `LinkReport`."""
MAX_ANSWER_AGE = 3.5
"""Seconds for which an answer shows that a link works."""

RETURN_TIME = 2.0
"""Seconds that the members of a run need to find a restarted store. No new run begins in a store during this time."""

RETRY_INTERVAL = 0.1
"""Seconds between two attempts to reach the store."""
CHECKS_PER_VIEW_READ = 10
"""After this many reads of the log, the published view is read too, and rank 0 writes the iteration."""
SPEEDUP_WHILE_WAITING = 5
"""The log is read this many times as often while the training thread waits."""
EXIT_TIMEOUT = 2.0
"""Seconds to wait for a thread before the process ends."""


class Limits(NamedTuple):
    """The arguments `silent` and `timeout` of `relaxc.membership`, in seconds."""

    silent: float
    timeout: float


class Timers(dict[Hashable, float]):
    """Measures for how long conditions have been true."""

    def seconds(self, key: Hashable, condition: bool) -> float:
        """Return for how long `condition` has been true in all calls with this key, or -1 if it is false."""
        if not condition:
            self.pop(key, None)
            return -1.0
        now = time.monotonic()
        return now - self.setdefault(key, now)


class Verdicts:
    """Decides for one process in one view which processes to ask, and which to declare lost.

    A silent socket doesn't prove that its process is lost, since the asking process may be the one that is cut off. So
    a member first names the silent process in its `LinkReport`. If the named process still reaches the store, it asks
    all others and writes its own `LinkReport`. For example, rank 0 names ranks 1 and 2. If these ranks write no report,
    they are lost. If both report that they miss only rank 0, then rank 0 has the most broken links, and is lost.
    """

    def __init__(self, member: Member, tracker: Tracker, limits: Limits) -> None:
        self._id = member.id
        self._tracker = tracker
        self._limits = limits
        self._timers = Timers()

    def _others(self, tally: Tally) -> dict[str, Member]:
        """Return the processes that this process has to reach. An applicant need not reach other applicants."""
        others = tally.present | tally.applicants if self._id in tally.present else tally.present
        return {id: member for id, member in others.items() if id != self._id}

    def histories(self, tally: Tally) -> dict[str, History]:
        return {id: self._tracker[member.process] for id, member in self._others(tally).items()}

    def to_ask(self, tally: Tally, waits_since: float | None) -> dict[Process, float]:
        """Return the processes to ask, each with a time. A process is asked only if its last question was earlier.

        While all is well, each process asks only the next one. `waits_since` is the time at which this process began
        to wait for all others, or None. All times are seconds of the monotonic clock.
        """
        ids = list(tally.present)
        now = time.monotonic()
        others = self._others(tally)
        named = {other for id in tally.links for other in tally.unreached(id)}
        has_broken_link = self._id in named or not tally.unreached(self._id).isdisjoint(ids)
        asks_all = waits_since is not None or has_broken_link or tally.owes_link_report(self._id)
        interval = min(max(len(others) / 20, 0.25), 2.0)  # about 20 questions a second
        due = max(now - interval, waits_since or -inf)
        times = {id: due for id, h in self.histories(tally).items() if asks_all or id in named or not _answers(h)}
        if self._id in ids and len(ids) > 1:
            times[ids[(ids.index(self._id) + 1) % len(ids)]] = max(due, now - 0.25)
        return {others[id].process: since for id, since in times.items()}

    def links(self, tally: Tally) -> list[LinkReport]:
        """Return this process's `LinkReport`, unless the log has an up-to-date one."""
        histories = self.histories(tally)
        old = tally.links.get(self._id)
        unreached = tuple(id for id, history in histories.items() if history.no_answer is not None)
        has_asked_all = all(time.monotonic() - h.asked < MAX_ANSWER_AGE for h in histories.values())
        if tally.owes_link_report(self._id) and has_asked_all:
            return [LinkReport(self._id, unreached, tally.count)]
        has_changed = set(unreached) != tally.unreached(self._id)
        return [LinkReport(self._id, unreached, old.seen if old else 0)] if has_changed else []

    def of_present_process(self, tally: Tally, is_active: bool) -> list[Lost]:
        """Return the verdicts of a member, or of a process that has joined.

        `is_active` tells whether this process trains or waits for the next view. An inactive process declares no
        member late, since all members may have paused together.
        """
        reasons = dict(self._unreached(tally))
        if is_active and tally.view.rank(self._id) is not None:
            reasons = dict(self._late(tally)) | reasons
        return [Lost(id, self._id, reason) for id, reason in reasons.items()]

    def of_applicant(self, tally: Tally) -> list[Lost]:
        """Return the verdicts of an applicant, which may itself be the process without a network.

        It declares the members lost only if none of them answers or writes to the store, as after a restart of all.
        """
        silent = self._limits.silent
        histories = self.histories(tally)
        all_unresponsive = all(h.no_answer is not None and tally.owes_link_report(id) for id, h in histories.items())
        if self._timers.seconds("unresponsive", all_unresponsive) < max(silent, LINK_REPORT_TIME):
            return []
        return [Lost(id, self._id, f"it has not answered for {silent:g} s") for id in histories]

    def _unreached(self, tally: Tally) -> Iterator[tuple[str, str]]:
        """Yield the processes to exclude because they don't answer, with the reason."""
        silent = self._limits.silent
        histories = self.histories(tally)
        named = tally.unreached(self._id)
        ended = {id for id, history in histories.items() if history.verdict(inf) == ENDED}
        # If most processes refuse connections at once, a firewall of this host may be the cause.
        trusts_refusals = 2 * len(ended & tally.processes.keys()) <= len(tally.processes)
        worst_connected = tally.worst_connected() if named else None
        worst, other_ends = worst_connected or ("", [])
        for id, history in histories.items():
            had_time_to_report = self._timers.seconds(("named", id), id in named) >= LINK_REPORT_TIME
            owes_report = id in named and tally.owes_link_report(id)
            is_report_overdue = self._timers.seconds(("owes report", id), owes_report) >= LINK_REPORT_TIME
            if id in ended and (trusts_refusals or is_report_overdue or id in tally.applicants):
                yield id, ENDED
            elif id in tally.applicants:
                if history.silence >= silent:
                    yield id, f"the members can't connect to it at {tally.applicants[id].process.address}"
            elif is_report_overdue and (history.silence >= silent or history.no_answer is NoAnswer.REFUSED):
                yield id, f"it has not answered for {silent:g} s" if history.no_answer is NoAnswer.SILENT else ENDED
            elif had_time_to_report and history.silence >= silent and worst in (id, self._id):
                names = ", ".join(tally.view.describe(tally.present[other]) for other in other_ends)
                yield worst, f"it has had no link to {names} for {silent:g} s"

    def _late(self, tally: Tally) -> Iterator[tuple[str, str]]:
        """Yield the members to exclude although they answer, with the reason."""
        silent, timeout = self._limits
        has_reported = self._id in tally.reports
        for id, history in self.histories(tally).items():
            is_fresh = history.no_answer is None and time.monotonic() - history.asked < MAX_ANSWER_AGE
            is_in_old_view = id in tally.present and id not in tally.reports
            answer = history.answer if is_fresh and is_in_old_view else None
            is_awaited = has_reported and answer is not None
            seconds_waiting = self._timers.seconds(("waits", id), is_awaited and answer is not None and answer.waits)
            may_be_idle = id in tally.leaves and not has_reported  # it leaves, and nobody waits for it yet
            if answer is not None and _inactive_seconds(answer, history.asked) > timeout and not may_be_idle:
                yield id, f"it hangs, without a forward pass or a step for {timeout:g} s"
            elif seconds_waiting > max(silent, LINK_REPORT_TIME):
                yield id, f"it waits for the others, but has not written to the store for {silent:g} s"
            elif self._timers.seconds(("awaited", id), is_awaited) > timeout:
                yield id, f"it was not ready for the next view within {timeout:g} s"


def _inactive_seconds(answer: Answer, probed_at: float) -> float:
    """Return how long a peer has been inactive, minus any overlap with this process's last long pause.

    All members may pause together, for example to save a checkpoint. The first to resume must not evict the others.
    """
    return answer.stuck - own_socket().last_pause.overlap(probed_at - answer.stuck, probed_at)


def _answers(history: History) -> bool:
    return history.answer is not None and history.no_answer is None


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

    def __init__(self, store: RunStore, member: Member, facts: Facts, limits: Limits, tracker: Tracker) -> None:
        self._store = store
        self._member = member
        self._facts = facts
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
        self._verdicts = Verdicts(self._member, self._tracker, self._limits)

    # --- the published view

    def restore(self, iteration: int) -> None:
        """Write the keys that the store may have lost. Called after each new connection.

        This worker has finished `iteration` iterations.
        """
        self._store.set(f"facts/{self._member.facts}", msgspec.json.encode(self._facts))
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
        With `silent` = 10, this process applies at 0 s. Ranks 0 and 1 report at 1 s, and are killed. This process
        applies again at 20 s, gets neither a report nor an answer, and declares both ranks lost at 30 s.
        """
        own = self._member.id
        silent, timeout = self._limits
        now = time.monotonic()
        if not self.view.number:
            is_early = now - (self._store.connected_at or now) < RETURN_TIME and not tally.count
            return [] if is_early or self._store.published is None else self._join(request)
        self._refuse_unreachable(tally, request)
        since_application = self._timers.seconds("applied", own in tally.applicants)
        if own not in tally.applicants or since_application >= 2 * max(silent, MAX_ANSWER_AGE):
            self._timers.pop("applied", None)
            self._has_written = True
            return [Application(self._member)]
        for id, history in self._verdicts.histories(tally).items():
            reaches_this_process = not tally.owes_link_report(id) and own not in tally.unreached(id)
            if not reaches_this_process or history.no_answer or history.answer is None:
                return list(self._verdicts.of_applicant(tally))
            if history.answer.stuck > silent and now - request.since < timeout:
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
        if any(is_late or (is_new and history.silence >= self._limits.silent) for history in unreached.values()):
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
        if tally.is_finished:  # a late worker would wait in vain, or train on from its old weights
            raise ExchangeError(
                "RX0651",
                "the run has finished without this worker: its members have called detach()",
                "to begin a new run, start the store again, or give relaxc.membership another `run=`",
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
        return refusal(self._member, self._facts, other, self._store.get(f"facts/{other.facts}"))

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


def poll_interval(workers: int) -> float:
    """Return the seconds between two reads of the log. 10 to 100 workers together read it 100 times a second."""
    return min(max(workers / 100, 0.1), 1.0)


class Watcher:
    """Keeps the `CurrentView` in `watched` up to date. On shard 0 of a member it also runs the `agreement`.

    It starts two threads. The first reads the log, appends this process's records, and connects again when the store
    was lost. The second asks the liveness sockets, because a question to a silent socket blocks.
    """

    def __init__(self, store: RunStore, tracker: Tracker, timeout: float) -> None:
        self.iteration = 0
        """How many iterations this worker has finished."""
        self.iteration_ended = -inf
        """When it finished the last one, by the monotonic clock."""
        self.agreement: Agreement | None = None
        self.watched: tuple[CurrentView, FailureDetector] | None = None
        self.tally = Tally(View(0))
        """The summary of the log that was read last."""
        self.store = store
        self._tracker = tracker
        self._timeout = timeout
        self._log_text = b""
        self._checks = 0
        self._malformed = 0
        self._restored_at: float | None = None
        self._is_lost = self._is_stopped = False
        self._to_ask: dict[Process, float] = {}
        self.poller = Poller("relaxc membership", self._poll, ends_with=Exception)  # `Membership` raises it
        self._asker = Poller("relaxc liveness", self._ask)
        self.poller.start()
        self._asker.start()

    def stop(self) -> None:
        """End the threads and the connections to the store."""
        self._is_stopped = True
        if self.watched is not None:
            self.watched[0].has_ended = True
        self._asker.stop(0)
        self.store.close(EXIT_TIMEOUT / 2)
        self.poller.stop(EXIT_TIMEOUT)

    def _due(self) -> list[Process]:
        return [process for process, since in self._to_ask.items() if self._tracker[process].asked < since]

    def _ask(self) -> float:
        if due := self._due():
            were_known = all(self._tracker[process].answer for process in due)
            self._tracker.ask(due, 0)
            if not were_known or any(self._tracker[process].no_answer for process in due):
                self.poller.wake()
        return 1.0

    def _poll(self) -> float:
        try:
            if self.store.connected_at is None:
                self.store.connect()
                if self._is_lost:
                    logger.info("the store is back")
                self._is_lost = False
            return self._check()
        except StoreLostError as error:
            if self.watched is not None and not self._is_lost and not self._is_stopped:
                logger.warning("the store is lost (%s); training goes on until the members have to change", error)
                self._is_lost = True
            return RETRY_INTERVAL

    def _check(self) -> float:
        """Read the log, and append the records that follow from it. Return the seconds until the next check."""
        agreement, watched = self.agreement, self.watched
        if agreement is not None:
            self._begin_asking(agreement)  # the answers arrive while the store is read
            self._check_published(agreement)
            view = agreement.view
        elif watched is not None:
            view = watched[0].view
        else:
            return 1.0
        tally = self._read_log(view)
        records: list[Record] = []
        if watched is not None:
            self._update(*watched, tally)
            # The agreement judges the liveness sockets itself. Other verdicts are about failed exchanges or shards.
            verdicts = watched[1].take_verdicts()
            records += [verdict for verdict in verdicts if verdict.reason != ENDED and not watched[0].is_aborted]
        if agreement is not None:
            is_training = time.monotonic() - self.iteration_ended < self._timeout / 2
            records += agreement.step(tally, self.iteration, is_training)
        if records:
            self.store.append(view.number, records)
        waits = agreement is not None and (agreement.request is not None or agreement.is_done or agreement.leave_reason)
        has_changed_log = bool(records) and not tally.is_finished and tally.next_view is None
        has_new_view = agreement is not None and agreement.view != view
        if has_changed_log or has_new_view:
            return 0.001
        return poll_interval(len(tally.processes)) / (SPEEDUP_WHILE_WAITING if waits else 1)

    def _begin_asking(self, agreement: Agreement) -> None:
        self._to_ask = agreement.to_ask(self.tally) if agreement.view == self.tally.view else {}
        if self._due():
            self._asker.wake()

    def _check_published(self, agreement: Agreement) -> None:
        """Make sure that the store has this process's view, or follow the newer view that it has."""
        self._checks += 1
        if self._restored_at != (connected_at := self.store.connected_at):
            agreement.restore(self.iteration)
            self._restored_at = connected_at
        elif self._checks % CHECKS_PER_VIEW_READ == 0 or not agreement.view.number:
            self.store.read_view()
            if self.store.published != agreement.view:  # the log has the reason, if this worker was excluded
                agreement.step(self._read_log(agreement.view), self.iteration, is_training=False)
                agreement.publish(agreement.view, self.iteration)
            current, detector = self.watched or (None, None)
            if current and detector and detector.rank == 0 and current.view == agreement.view and current.begun:
                self.store.set("iteration", b"%d" % self.iteration)

    def _read_log(self, view: View) -> Tally:
        text = self.store.get(f"log/{view.number}")
        if view != self.tally.view:
            for process in set(self._tracker) - {p for m in view.members for p in (m.process, *m.shards)}:
                self._tracker.pop(process, None)
        if (view, text) != (self.tally.view, self._log_text):
            records, malformed = parse_log(text)
            if malformed > (self._malformed if view == self.tally.view else 0):
                logger.warning("the key log/%d of the store has a malformed line, which is skipped", view.number)
            self.tally = Tally(view, records)
            self._log_text = text
            self._malformed = malformed
        return self.tally

    def _update(self, current: CurrentView, detector: FailureDetector, tally: Tally) -> None:
        """Tell the training thread whether its view has ended, and abort the connections if a member is missing."""
        members = current.view.members
        own = current.view.members[detector.rank].id
        if tally.view != current.view:
            current.is_excluded = tally.view.rank(own) is None
            current.abort()
            return
        detector.lost = {rank: tally.lost[m.id] for rank, m in enumerate(members) if m.id in tally.lost}
        current.is_excluded = own in tally.lost
        leaves = [iteration for id, iteration in tally.leaves.items() if id != own]
        current.last_exchange = min([current.last_exchange, *leaves])
        if len(members) - len(leaves) >= members[0].min_workers:
            current.last_iteration = min(current.last_iteration, current.last_exchange)
        if tally.has_ended or current.connection is not self.store.shared:
            current.has_ended = True
        if tally.lacks_a_member or current.begun > current.last_iteration:
            current.abort()
