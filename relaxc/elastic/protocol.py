"""The membership protocol, by which workers agree on the next view. It is pure: it has no clock, store or socket.

A *view* is a numbered list of the current members. Each view has a log, to which all workers append records. They read
the records in the same order, and the first records that account for all members determine the next view. So all
workers find the same view, without a vote or a leader.

A process that wants to join first writes an `Application`. The members then try to reach it, and each writes a
`LinkReport`, while they train on. A view ends with the first `Join` or `Report`, or when a member is `Lost`. Then each
member leaves its iteration and reports. The next view has the members that have reported and the processes that have
joined, except the lost ones. For example, view 4 has the members A, B and C, and C is killed. The log gets `Lost(C)`,
`Report(B)` and `Report(A)`. After the third record each worker knows that view 5 has A and B, as ranks 0 and 1.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from relaxc.comm.failure_detector import Lost, Process
from relaxc.errors import ExchangeError
from relaxc.worker.setup.signature import Signature, differences
from relaxc.worker.state.state import Progress

LEFT = "it has left the run"


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """Says where a process's initial state comes from. A run adopts the origin of the state that it starts from."""

    identity: str = ""
    """A random name that is saved in checkpoints. Unlike `View.run`, it survives the loss of members and store."""
    iteration: int = 0
    """The iteration of the loaded checkpoint, or 0."""
    is_saved: bool = False
    """Whether `identity` comes from the checkpoint. Otherwise the process has generated it."""
    is_non_elastic: bool = False
    """Whether a non-elastic run has saved the checkpoint. False if that is unknown, as for weights alone."""


class Member(msgspec.Struct, frozen=True):
    """A process of the run."""

    name: str
    """The host and the local rank, such as `host2/0`. A restarted process has the same name."""
    process: Process
    """Its liveness socket."""
    shards: tuple[Process, ...] = ()
    """If the member is a sharded replica, the liveness sockets of all its ranks. `process` is the first one."""
    min_workers: int = 1
    signature_hash: str = ""
    """A hash of its plan, model and optimizers."""
    origin: Origin = Origin()

    @property
    def signature(self) -> tuple[int, int, str]:
        """The values that must be equal for all members of a run."""
        return len(self.shards), self.min_workers, self.signature_hash

    @property
    def id(self) -> str:
        """A random identifier. Unlike `name`, it changes when the process restarts."""
        return self.process.name


class View(msgspec.Struct, frozen=True):
    """The members between two changes. The rank of a member is its index in `members`.

    Survivors of a change keep their order, and members with the same address have adjacent ranks.
    """

    number: int
    """Each change increases it by one. View 0 has no members."""
    members: tuple[Member, ...] = ()
    iteration: int = 0
    """How many iterations the run had finished when the view began."""
    run: str = ""
    """The id of the first member of view 1. It tells two runs apart that have the same name."""
    lost_iterations: int = 0
    """How many iterations the run had finished, if no member has its weights any more. The members then don't train."""
    origin: Origin = Origin()
    """The run's identity, and the iteration from which it has started."""
    foreign: tuple[str, ...] = ()
    """The ids of the members that have loaded a checkpoint of another run. They fail before they connect."""

    def __post_init__(self) -> None:
        if bool(self.number) != bool(self.members):  # a malformed view from the store
            raise ValueError(f"view {self.number} has {len(self.members)} members")

    def accepts(self, member: Member) -> bool:
        """Whether a process has the same signature as the members."""
        return not self.members or self.members[0].signature == member.signature

    def rank(self, id: str) -> int | None:
        """The rank of the process `id`, or None if it isn't a member."""
        return next((r for r, member in enumerate(self.members) if member.id == id), None)

    def describe(self, member: Member) -> str:
        """Return the name of a process for messages, such as `rank 2 on host2/0`."""
        rank = self.rank(member.id)
        return member.name if rank is None else f"rank {rank} on {member.name}"


def refusal(own: Member, signature: Signature, other: Member, other_signature: bytes) -> ExchangeError:
    """Return the error for a process that differs from `other`, a member of the run. `other_signature` is JSON."""
    if len(own.shards) != len(other.shards):
        kinds = [f"a replica of {len(m.shards)} shards" if m.shards else "one process" for m in (own, other)]
        return ExchangeError(
            "RX0740",
            f"this member is {kinds[0]}, and each member of the run is {kinds[1]}",
            "start all members with the same `sharded=` and `--nproc-per-node`, or give this one another `run=`",
        )
    if own.min_workers != other.min_workers:
        message = f"min_workers is {own.min_workers} here and {other.min_workers} in the run"
        return ExchangeError("RX0653", message, "give all workers the same number")
    try:
        of_run = msgspec.json.decode(other_signature, type=Signature)
    except msgspec.DecodeError, ValueError:  # the store has lost them
        of_run = signature
    details = (f"{what}: the run has {a}, the worker {b}" for what, a, b in differences(of_run, signature))
    return ExchangeError(
        "RX0601",
        f"this worker differs in {next(details, 'its plan, model, optimizers or versions')}",
        "start it again with the plan, model, optimizers and versions of the others",
    )


def foreign_state_error(iteration: int, run_iteration: int) -> ExchangeError:
    """Return the error for a process whose state of `iteration` doesn't come from the run in the store."""
    return ExchangeError(
        "RX0654",
        f"this worker has step {iteration} of another run, and the run in the store is at step {run_iteration}",
        f"to join that run, move this worker's checkpoints away. To continue from step {iteration} instead, stop the "
        "other workers, move their checkpoints away, restart the store with --resume, and start all workers",
    )


@dataclass
class MemberProgress(Progress):
    """How far a member has come in the run."""

    last_result: tuple[int, int] = (0, 0)
    """The view and the sequence number of the last collective result that this worker has applied. The worker with the
    largest pair has the newest state: (5, 1) is newer than (4, 90), which an excluded worker may have applied alone."""

    def add_results(self, view: int, count: int) -> None:
        """Record that the worker has applied `count` more results of `view`."""
        last_view, number = self.last_result
        if count:
            self.last_result = view, count + (number if view == last_view else 0)

    def take_over(self, other: MemberProgress) -> None:
        """Continue from the progress of another worker."""
        self.iterations = other.iterations
        self.last_result = other.last_result
        self.last_due = other.last_due


class Application(msgspec.Struct, frozen=True, tag=True):
    """A process asks the members whether they can reach it."""

    member: Member


class LinkReport(msgspec.Struct, frozen=True, tag=True):
    """The processes whose liveness sockets don't answer a member. The record replaces the member's earlier one."""

    member: str
    unreached: tuple[str, ...]
    seen: int
    """How many records of the log the member had read when it last asked all processes."""


class Join(msgspec.Struct, frozen=True, tag=True):
    """A process wants to be a member of the next view."""

    member: Member
    iteration: int | None = None
    """The iteration of its weights, if it has loaded a checkpoint or was a member before."""
    run_iteration: int = 0
    """How many iterations the run had finished, as far as this process knows."""


class Report(msgspec.Struct, frozen=True, tag=True):
    """A member has left its iteration and closed its connections."""

    member: str
    iteration: int | None
    """How many iterations it has finished. None: it lacks the state of the run."""


class Leave(msgspec.Struct, frozen=True, tag=True):
    """A member announces that it will leave after `iteration` iterations. The other members end the view then."""

    member: str
    iteration: int


class Done(msgspec.Struct, frozen=True, tag=True):
    """A member has called detach(), and has completed its exchanges."""

    member: str


class Receiving(msgspec.Struct, frozen=True, tag=True):
    """A member has received more of the state from `donor`. Both count as alive, and all timeouts restart."""

    member: str
    donor: str


Record = Application | LinkReport | Join | Report | Leave | Done | Lost | Receiving


class Tally:
    """The summary of the records in a view's log. Its dictionaries have the ids of processes as keys."""

    def __init__(self, view: View, records: Sequence[Record] = ()) -> None:
        self.view = view
        self.count = 0
        self.run_iteration = max(view.iteration, view.lost_iterations)
        self.processes = {member.id: member for member in view.members}
        """The members of `view`, and the processes that have joined since."""
        self.present = dict(self.processes)
        """The processes that are not lost."""
        self.lost: dict[str, str] = {}
        """The reason for each lost process."""
        self.reports: dict[str, int | None] = {}
        """The `iteration` of each `Report` or `Join`."""
        self.applicants: dict[str, Member] = {}
        self.refused: dict[str, tuple[Member, str]] = {}
        """The applicants that were turned away or have given up, with the reason."""
        self.links: dict[str, LinkReport] = {}
        self.leaves: dict[str, int] = {}
        self.done: set[str] = set()
        self.transferring = Counter[str]()
        """For each process, the number of `Receiving` records that name it."""
        self.next_view: View | None = None
        """The view after `view`, once the records determine it. Later records never change it."""
        self.is_finished = False
        """Whether all members that are not lost have called detach(). No view follows, unless the run is resumed."""
        self._asked_at: dict[str, int] = {}
        """For each process, the number of the last record that has named it as unreached."""
        self._applied_at = 0
        """The number of the last `Application` record."""
        for record in records:
            self.add(record)

    @property
    def has_ended(self) -> bool:
        return bool(self.reports or self.lost)

    @property
    def lacks_a_member(self) -> bool:
        """Whether a member has left the view or is lost. No exchange with all members can complete then."""
        return any(member.id in self.reports or member.id in self.lost for member in self.view.members)

    def unreached(self, id: str) -> set[str]:
        """The present processes and the applicants that don't answer the process `id`."""
        named = self.links[id].unreached if id in self.links else ()
        return {other for other in named if other in self.present or other in self.applicants}

    def owes_link_report(self, id: str) -> bool:
        """Whether a process has to write a new `LinkReport`, since it was named as unreached or a process has applied.

        The report also shows that the process is alive. A silent process that writes no report is stopped or cut off.
        """
        return (self.links[id].seen if id in self.links else 0) < max(self._asked_at.get(id, 0), self._applied_at)

    def is_resumed_by(self, member: Member) -> bool:
        """Whether the run has finished, and `member` is a new process with the checkpoint of its last step."""
        is_of_run = member.origin.identity == self.view.origin.identity and member.id not in self.present
        return self.is_finished and is_of_run and member.origin.iteration >= max([1, *self.leaves.values()])

    def add(self, record: Record) -> None:
        """Apply a record. The records of a lost process are ignored until it applies again."""
        self.count += 1
        self._reopen_if_resumed(record)
        if self.next_view is not None or self.is_finished:
            return
        match record:
            case Application(member) if member.id not in self.present:
                self.applicants[member.id] = member
                self._applied_at = self.count
                self.refused.pop(member.id, None)
            case LinkReport(id, unreached) if id in self.present:
                self._asked_at.update(dict.fromkeys(set(unreached) - self.unreached(id), self.count))
                self.links[id] = record
            case Join(member, iteration, run_iteration) if self.view.accepts(member):
                self.applicants.pop(member.id, None)
                self.lost.pop(member.id, None)
                self.processes[member.id] = self.present[member.id] = member
                self.reports[member.id] = iteration
                self.run_iteration = max(self.run_iteration, run_iteration)
            case Report(id, iteration) if id in self.present:
                self.reports[id] = iteration
            case Leave(id, iteration) if id in self.present:
                self.leaves[id] = iteration
            case Done(id) if id in self.present:
                self.done.add(id)
            case Receiving(id, donor) if id in self.present:
                self.transferring.update((id, donor))
            case Lost(id, by, reason) if by in self.present or by in self.applicants:
                self._lose(id, reason)
        self._release_leavers()
        if self.done:
            remaining = {member.id for member in self.view.members} & self.present.keys()
            self.is_finished = bool(remaining) and remaining <= self.done
        if not self.is_finished and self.has_ended and self.waiting_for is None:
            self.next_view = self._form_view()

    def _reopen_if_resumed(self, record: Record) -> None:
        """Reopen a finished run, without its former members, if a process with its last checkpoint applies."""
        if isinstance(record, Application) and self.is_resumed_by(record.member):
            self.is_finished = False
            for id in list(self.present):
                self._lose(id, LEFT)

    def _lose(self, id: str, reason: str) -> None:
        if id in self.applicants:
            self.refused[id] = self.applicants.pop(id), reason
        elif id in self.present:
            self.lost[id] = reason
            for by_id in (self.present, self.reports, self.links, self.leaves):
                by_id.pop(id, None)

    def _release_leavers(self) -> None:
        """Remove each member that has announced a `Leave`, once a staying member has finished as many iterations."""
        for leaver in self.leaves.keys() - self.reports.keys():
            staying = (self.reports.get(m.id) for m in self.view.members if m.id not in self.leaves)
            if any(iteration is not None and iteration >= self.leaves[leaver] for iteration in staying):
                self._lose(leaver, LEFT)

    @property
    def candidates(self) -> list[Member]:
        """The members of the next view so far: the largest group of reported processes with the same signature."""
        reported = [member for id, member in self.processes.items() if id in self.reports]
        signatures = Counter(member.signature for member in reported)
        return [member for member in reported if member.signature == signatures.most_common(1)[0][0]]

    @property
    def waiting_for(self) -> str | None:
        """The reason why the next view can't form: it lacks "reports" or "workers". None if it can form."""
        if len(self.reports) < len(self.present):
            return "reports"
        if not (members := self.candidates) or len(members) < members[0].min_workers:
            return "workers"
        return None

    def _form_view(self) -> View:
        members = self.candidates
        hosts = list(dict.fromkeys(member.process.host for member in members))
        members.sort(key=lambda member: hosts.index(member.process.host))
        origin, foreign = self._compare_origins(members)
        iterations = {m.id: n for m in members if (n := self.reports[m.id]) is not None and m.id not in foreign}
        of_old_members = [iterations[m.id] for m in self.view.members if iterations.get(m.id)]
        iteration = max(of_old_members or iterations.values(), default=0)
        # A view forms even without the weights of the run, since a worker resumes from a checkpoint after attach.
        has_weights = any(iterations.values()) or (bool(iterations) and not self.view.lost_iterations)
        lost_iterations = 0 if has_weights else self.run_iteration
        run = self.view.run or members[0].id
        return View(self.view.number + 1, tuple(members), iteration, run, lost_iterations, origin, foreign)

    def _compare_origins(self, members: Sequence[Member]) -> tuple[Origin, tuple[str, ...]]:
        """Return the origin of the next view, and the ids of the members with a checkpoint of another run.

        A run that hasn't made a step yet adopts the origin with the highest iteration.
        A checkpoint without an identity may be the one from which the run began, so it is foreign only if it is ahead.
        If the run has lost its weights, such a checkpoint restores them, unless it is non-elastic and newer than the
        state from which the run began.
        """
        origin = self.view.origin
        of_run = (m for m in members if m in self.view.members or m.origin.identity == origin.identity)
        reached = max((self.reports[m.id] or 0 for m in of_run), default=0)
        if not (self.view.number and (reached or self.run_iteration)):
            origin = max((m.origin for m in members), key=lambda each: each.iteration)

        def is_ahead(other: Origin) -> bool:
            return other.iteration > reached if reached else other.is_non_elastic and other.iteration > origin.iteration

        others = (m for m in members if m.origin.identity != origin.identity)
        return origin, tuple(m.id for m in others if m.origin.is_saved or is_ahead(m.origin))

    def worst_connected(self) -> tuple[str, list[str]] | None:
        """Return the process to exclude because of broken links, and the processes at the other ends of these links.

        The process with the most broken links is chosen, then the process that the fewest others reach, then the last.
        The result is None if no link is broken, or while an unreached process owes a report, since it may be stopped.
        """
        pairs = {(id, other) for id in self.present for other in self.unreached(id) if other in self.present}
        if not pairs or any(self.owes_link_report(other) for _, other in pairs):
            return None
        named = Counter(other for _, other in pairs)
        ids = list(self.present)
        ends = {id: [other for other in ids if (id, other) in pairs or (other, id) in pairs] for id in ids}
        worst = max(reversed(ids), key=lambda each: (len(ends[each]), named[each]))
        return worst, ends[worst]


def preferred_view(own: View, published: View, own_iteration: int, published_iteration: int) -> View:
    """Return the view that the store must hold: this process's `own` view, or the `published` view in the store.

    The two views belong to different runs if new processes have reached an empty store long before the old members.
    The run with more iterations wins then. View numbers in a store only grow, so that no two views share a log.
    """
    if not own.number or not published.number or own.run == published.run:
        return own if own.number > published.number else published
    if own_iteration <= published_iteration:
        return published
    return View(max(own.number, published.number + 1), own.members, own_iteration, own.run, origin=own.origin)
