"""Decides which processes are lost, from the answers of their liveness sockets and from the log of the view.

A silent socket alone names nobody for certain, since the process that asks may be the one that is cut off. So a member
first names the process in its `LinkReport`. A process that still reaches the store then asks all others and writes its
own `LinkReport`, and the links of all processes show which one to exclude.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator
from math import inf
from typing import NamedTuple

from relaxc.runtime.detection.detector import Lost
from relaxc.runtime.detection.liveness import NoAnswer, Process
from relaxc.runtime.detection.tracker import ENDED, History, Tracker
from relaxc.runtime.membership.protocol import LinkReport, Tally
from relaxc.runtime.membership.view import Member

SETTLE = 2.5
"""Seconds in which a process that is alive reads that it was named, asks all others and writes its `LinkReport`."""
FRESH = 3.5
"""Seconds for which an answer shows that a link works."""


class Limits(NamedTuple):
    """The user's limits in seconds (membership.py)."""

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
    """The judgements of one process in one view."""

    def __init__(self, member: Member, tracker: Tracker, limits: Limits) -> None:
        self._id, self._tracker, self._limits, self._timers = member.id, tracker, limits, Timers()

    def _others(self, tally: Tally) -> dict[str, Member]:
        """The processes that concern this one. An applicant has to reach only the present processes."""
        others = tally.present | tally.applicants if self._id in tally.present else tally.present
        return {id: member for id, member in others.items() if id != self._id}

    def histories(self, tally: Tally) -> dict[str, History]:
        return {id: self._tracker[member.process] for id, member in self._others(tally).items()}

    def to_ask(self, tally: Tally, waits_since: float | None) -> dict[Process, float]:
        """Return the processes to ask, unless they were asked after the given time of the monotonic clock.

        While all is well, each process asks only the next one. `waits_since` is when it began to wait for all others.
        """
        ids, now, others = list(tally.present), time.monotonic(), self._others(tally)
        named = {other for id in tally.links for other in tally.unreached(id)}
        asks_all = waits_since is not None or self._id in named or tally.owes_links(self._id)
        asks_all = asks_all or not tally.unreached(self._id).isdisjoint(ids)
        due = max(now - min(max(len(others) / 20, 0.25), 2.0), waits_since or -inf)  # at most 20 questions a second
        times = {id: due for id, h in self.histories(tally).items() if asks_all or id in named or not _answers(h)}
        if self._id in ids and len(ids) > 1:
            times[ids[(ids.index(self._id) + 1) % len(ids)]] = max(due, now - 0.25)
        return {others[id].process: since for id, since in times.items()}

    def links(self, tally: Tally) -> list[LinkReport]:
        """Return this process's `LinkReport`, unless the log has them already."""
        histories, old = self.histories(tally), tally.links.get(self._id)
        unreached = tuple(id for id, history in histories.items() if history.no_answer is not None)
        if tally.owes_links(self._id) and all(time.monotonic() - h.asked < FRESH for h in histories.values()):
            return [LinkReport(self._id, unreached, tally.count)]
        has_changed = set(unreached) != tally.unreached(self._id)
        return [LinkReport(self._id, unreached, old.seen if old else 0)] if has_changed else []

    def of_present_process(self, tally: Tally, is_active: bool) -> list[Lost]:
        """Return the verdicts of a member, or of a process that has joined.

        `is_active` tells whether this process trains or waits for the next view. If it doesn't, all may have paused.
        """
        reasons = dict(self._unreached(tally))
        if is_active and tally.view.rank(self._id) is not None:
            reasons = dict(self._late(tally)) | reasons
        return [Lost(id, self._id, reason) for id, reason in reasons.items()]

    def of_applicant(self, tally: Tally) -> list[Lost]:
        """An applicant may itself be the one without a network. So it declares the members lost only if none of them
        answers it or writes to the store, as after a restart of all workers."""
        silent, histories = self._limits.silent, self.histories(tally)
        are_mute = all(history.no_answer is not None and tally.owes_links(id) for id, history in histories.items())
        if self._timers.seconds("mute", are_mute) < max(silent, SETTLE):
            return []
        return [Lost(id, self._id, f"it has not answered for {silent:g} s") for id in histories]

    def _unreached(self, tally: Tally) -> Iterator[tuple[str, str]]:
        """Yield the processes to exclude because they don't answer, with the reason."""
        silent, histories, named = self._limits.silent, self.histories(tally), tally.unreached(self._id)
        ended = {id for id, history in histories.items() if history.verdict(inf) == ENDED}
        # If most processes refuse connections at once, a firewall of this host may be the cause.
        trusts_refusals = 2 * len(ended & tally.processes.keys()) <= len(tally.processes)
        worst, other_ends = (tally.worst_connected() if named else None) or ("", [])
        for id, history in histories.items():
            has_settled = self._timers.seconds(("named", id), id in named) >= SETTLE
            is_mute = self._timers.seconds(("mute", id), id in named and tally.owes_links(id)) >= SETTLE
            if id in ended and (trusts_refusals or is_mute or id in tally.applicants):
                yield id, ENDED
            elif id in tally.applicants:
                if history.silence >= silent:
                    yield id, f"the members can't connect to it at {tally.applicants[id].process.address}"
            elif is_mute and (history.silence >= silent or history.no_answer is NoAnswer.REFUSED):
                yield id, f"it has not answered for {silent:g} s" if history.no_answer is NoAnswer.SILENT else ENDED
            elif has_settled and history.silence >= silent and worst in (id, self._id):
                names = ", ".join(tally.view.describe(tally.present[other]) for other in other_ends)
                yield worst, f"it has had no link to {names} for {silent:g} s"

    def _late(self, tally: Tally) -> Iterator[tuple[str, str]]:
        """Yield the members to exclude although they answer, with the reason."""
        (silent, timeout), waits = self._limits, self._id in tally.reports
        for id, history in self.histories(tally).items():
            is_fresh = history.no_answer is None and time.monotonic() - history.asked < FRESH
            answer = history.answer if is_fresh and id in tally.present and id not in tally.reports else None
            is_awaited = waits and answer is not None
            also_waits = self._timers.seconds(("waits", id), is_awaited and answer is not None and answer.waits)
            if answer is not None and answer.stuck > timeout and (waits or id not in tally.leaves):
                yield id, f"it hangs, without a forward pass or a step for {timeout:g} s"
            elif also_waits > max(silent, SETTLE):
                yield id, f"it waits for the others, but has not written to the store for {silent:g} s"
            elif self._timers.seconds(("awaited", id), is_awaited) > timeout:
                yield id, f"it was not ready for the next view within {timeout:g} s"


def _answers(history: History) -> bool:
    return history.answer is not None and history.no_answer is None
