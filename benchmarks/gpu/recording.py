"""The calls that rank 0 has made in some steps of a dry run. tests/gpu/README.md describes the lines of the log.

The training adds these notes to the log:

    step                                  The loop begins a step.
    blocks, goes_on                       The CPU waits for an engine between these two notes.
    gloo_send LINK_BYTES LOOPBACK_BYTES   Gloo may now send a bucket.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

HOSTS = 2
"""The number of hosts, unless a case has its own."""
EXCHANGE_THREAD = "relaxc"


class Call(NamedTuple):
    """A line of the log. A note's `kind` is its name."""

    thread: str
    kind: str
    fields: list[str]

    @staticmethod
    def parse(line: str) -> Call:
        thread, *words = line.split()
        kind, *fields = words[1:] if words[0] == "note" else words
        return Call(thread, kind, fields)


@dataclass(frozen=True)
class Recording:
    """A log, with the facts about its run that the lines don't show."""

    log: str
    gpus: int = 1
    """The GPUs of each host. Rank 0's host has the devices below this number."""
    measured: int = 1
    """The number of last steps that count. The earlier steps only start the exchanges that are then in flight."""
    is_sliced: bool = False
    """Whether each GPU of a host exchanges a host slice."""
    is_sharded: bool = False

    @property
    def is_divided(self) -> bool:
        """Whether the GPUs of a host divide the plan's work and share the link. Otherwise only rank 0 uses the link."""
        return self.is_sliced or self.is_sharded

    @cached_property
    def steps(self) -> list[list[Call]]:
        """The calls of each step, without the waits for DDP's timers, which precede its first ten forward passes."""
        steps: list[list[Call]] = [[]]
        has_computed = False
        for call in map(Call.parse, self.log.strip().splitlines()):
            if call.kind == "step":
                steps.append([])
                has_computed = False
            has_computed |= call.kind == "compute"
            if call.kind != "sync" or has_computed:
                steps[-1].append(call)
        return steps[1:]
