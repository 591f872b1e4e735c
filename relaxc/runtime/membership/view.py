"""Views: which processes train together."""

from __future__ import annotations

import msgspec

from relaxc.runtime.detection.liveness import Process


class Member(msgspec.Struct, frozen=True):
    """A process of the run."""

    name: str
    """The host and the local rank, such as `host2/0`. A restarted process has the same name."""
    process: Process
    """Its liveness socket."""
    shards: tuple[Process, ...] = ()
    """If the member is a sharded replica, the liveness sockets of all its ranks. `process` is the first one."""
    min_workers: int = 1
    facts: str = ""
    """A hash of its plan, model and optimizers (facts.py)."""

    @property
    def signature(self) -> tuple[int, int, str]:
        """The values that must be equal for all members of a run."""
        return len(self.shards), self.min_workers, self.facts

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
