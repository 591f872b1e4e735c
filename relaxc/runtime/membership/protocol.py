"""How workers agree on the next view. This module is pure: it has no clock, store or socket.

Each view has a log, to which all workers append records. They read the records in the same order, and the first records
that complete the tally determine the next view. So all workers find the same one, without a vote or a leader.

A view ends with the first record other than `Ready`. Then each member leaves its iteration and reports. The next view
has the members that have reported and the processes that have joined, except the lost ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from relaxc.runtime.detection.detector import Lost
from relaxc.runtime.membership.view import Member, View


class Ready(msgspec.Struct, frozen=True, tag=True):
    """A member is ready to connect to the others of the view."""

    member: str


class Join(msgspec.Struct, frozen=True, tag=True):
    """A process wants to be a member of the next view."""

    member: Member
    iteration: int | None = None
    """The iteration of its weights, if it has loaded a checkpoint or was a member before. They are used only if no
    member has the state of the run."""
    run_iteration: int = 0
    """How many iterations the run had finished, as far as this process knows."""


class Report(msgspec.Struct, frozen=True, tag=True):
    """A member has left its iteration and closed its connections."""

    member: str
    iteration: int | None
    """How many iterations it has finished. None: it lacks the state of the run."""


Record = Ready | Join | Report | Lost


class Tally:
    """The summary of the records in a view's log."""

    def __init__(self, view: View, records: Sequence[Record] = ()) -> None:
        self.view = view
        self.processes = {member.id: member for member in view.members}
        """The members of `view`, and the processes that have joined since."""
        self.reports: dict[str, int | None] = {}
        """By process, the iteration of its report or its checkpoint."""
        self.ready: set[str] = set()
        self.lost: dict[str, str] = {}
        """By process, the reason."""
        self.run_iteration = view.iteration
        for record in records:
            self.add(record)

    @property
    def has_ended(self) -> bool:
        return bool(self.reports or self.lost)

    @property
    def lacks_a_member(self) -> bool:
        """Whether a member has left the view or is lost. No exchange with all members can complete then."""
        return any(member.id in self.reports or member.id in self.lost for member in self.view.members)

    @property
    def awaited(self) -> list[str]:
        """The members that have to report, or to get ready while the view has not ended."""
        done = self.reports.keys() | self.lost.keys() if self.has_ended else self.ready
        return [id for id in self.processes if id not in done]

    def add(self, record: Record) -> None:
        """Apply a record. `Report` and `Lost` records from a lost process are ignored until it joins again."""
        match record:
            case Ready(member):
                self.ready.add(member)
            case Join(member, iteration, run_iteration):
                self.lost.pop(member.id, None)
                self.processes[member.id] = member
                self.reports[member.id] = iteration
                self.run_iteration = max(self.run_iteration, run_iteration)
            case Report(member, iteration) if member in self.processes and member not in self.lost:
                self.reports[member] = iteration
            case Lost(member, by, reason) if member in self.processes and by not in self.lost:
                self.lost[member] = reason
                self.reports.pop(member, None)

    def obstacle(self, min_workers: int) -> str | None:
        """The reason why the next view can't form, or why the members of this view can't connect. None if there is
        none."""
        if self.awaited:
            return "records"
        if not self.has_ended:
            return None
        if len(self.reports) < min_workers:
            return "workers"
        if self.run_iteration > 0 and all(iteration is None for iteration in self.reports.values()):
            return "state"  # random weights must not become the weights of the run
        return None

    def next_view(self) -> View:
        """The next view, if there is no obstacle."""
        members = [member for id, member in self.processes.items() if id in self.reports]
        hosts = list(dict.fromkeys(member.process.host for member in members))
        members.sort(key=lambda member: hosts.index(member.process.host))
        survivors = [iteration for id, iteration in self.reports.items() if self.view.rank(id) is not None]
        finished = [i for i in survivors if i is not None] or [i for i in self.reports.values() if i is not None]
        return View(self.view.number + 1, tuple(members), max(finished, default=0))


def next_view(view: View, records: Sequence[Record], min_workers: int) -> View | None:
    """The view after `view`, or None if `records` do not determine it yet. Later records never change it."""
    tally = Tally(view)
    for record in records:
        tally.add(record)
        if tally.has_ended and tally.obstacle(min_workers) is None:
            return tally.next_view()
    return None


def next_record(
    member: Member, iteration: int | None, tally: Tally, lost: Mapping[str, str],
    *, leaves: bool, run_iteration: int = 0,
) -> Record | None:  # fmt: skip
    """The record that a process appends to the log. None: it waits for others.

    `lost` has the processes that this process has found ended or silent, with the reason. They come first: once all
    have reported, the next view begins. `leaves`: this process ends the view, and doesn't want to connect to its
    members.
    """
    for process, reason in lost.items():
        if process in tally.processes and tally.lost.keys().isdisjoint({process, member.id}):
            return Lost(process, member.id, reason)
    if member.id in tally.reports:
        return None
    if member.id not in tally.processes or member.id in tally.lost:
        return Join(member, iteration, run_iteration)
    if leaves or tally.has_ended:
        return Report(member.id, iteration)
    return None if member.id in tally.ready else Ready(member.id)
