"""Merges the reports of all processes through the store, so that the choice needs no process group of its own.

Each process appends its report to a key. Rank 0 merges the reports, and the other processes read the merged report.
A thread makes these calls, so the training loop waits for no round trip.
"""

from __future__ import annotations

import secrets
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Sequence
from datetime import timedelta

import msgspec
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store  # not exported to type checkers

from relaxc.choice.times import StepSample, merge_samples
from relaxc.protocol.parameters import Parameter
from relaxc.training.comm.collectives import own_calls
from relaxc.training.comm.failure import first_line
from relaxc.training.comm.process_groups import Rendezvous, measure_latency, to_timedelta
from relaxc.training.detection import Poller, machine
from relaxc.training.setup.steps import timeout_of

ABSENT = "absent"
FIRST_PAUSE, LONGEST_PAUSE = 0.002, 0.1
"""The seconds between two looks into the store. The pause doubles after each look."""


class ModelSize(msgspec.Struct, frozen=True):
    """The size of the models on rank 0, as in `Workload`. All processes use it, since their own shards may differ."""

    parameters: list[Parameter]
    torch_bytes: float
    shards: int


class StepReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The measurements and findings of one process, or after `merge` of all processes. Votes use it too."""

    rank: int = 0
    """It makes the reports differ, since a FileStore may drop the second of two equal texts."""
    step: int = 0
    exchanges: int = 0
    """The exchanges since the measurements were last restarted, as they are after a switch."""
    must_wait: bool = False
    """In a vote on a switch, whether it must wait, as it must between two passes of a step."""
    samples: list[StepSample] = []
    machines: dict[str, int] = {}
    """The number of processes on each machine."""
    latency: float = 0.0
    round_seconds: float = 0.0
    """The time that the last round of reports has taken."""
    size: ModelSize | None = None
    missing_memory: int = 0
    """The bytes that a first plan would lack. A process measures them only if its steps wait notably."""
    suits_local_steps: bool = False
    """Whether the log may suggest a spec with local steps. A process checks it only if its steps wait notably."""
    error: str = ""
    """Why the run can't take any plan: it then goes back to torch, and stops reporting. In a vote on a switch, why this
    plan can't be taken."""
    ready: list[str] = []
    """The plans that are built."""
    build_error: str = ""
    ranks_may_differ: bool = False
    """Whether the script has loaded a checkpoint of a run with a spec since the last report."""
    checksums: dict[str, list[int]] = {}
    """In a vote, the checksums of the frozen parameters, which must be equal under each key."""

    @property
    def has_different_tensors(self) -> bool:
        return any(len(checksums) > 1 for checksums in self.checksums.values())


def merge(reports: Sequence[StepReport]) -> StepReport:
    """Merge the reports of all processes."""
    latency = max(report.latency for report in reports)
    by_key: dict[str, set[int]] = {}
    for report in reports:
        for key, checksums in report.checksums.items():
            by_key.setdefault(key, set()).update(checksums)
    return StepReport(
        step=max(report.step for report in reports),
        exchanges=max(report.exchanges for report in reports),
        must_wait=any(report.must_wait for report in reports),
        samples=merge_samples([report.samples for report in reports], latency),
        machines=dict(sum((Counter(report.machines) for report in reports), Counter())),
        latency=latency,
        round_seconds=max(report.round_seconds for report in reports),
        size=next((report.size for report in reports if report.rank == 0), None),
        missing_memory=max(report.missing_memory for report in reports),
        suits_local_steps=all(report.suits_local_steps for report in reports),
        error=next((report.error for report in reports if report.error), ""),
        ready=sorted(set.intersection(*(set(report.ready) for report in reports))),
        build_error=next((report.build_error for report in reports if report.build_error), ""),
        ranks_may_differ=any(report.ranks_may_differ for report in reports),
        checksums={key: sorted(checksums) for key, checksums in by_key.items()},
    )


class ReportError(Exception):
    """The reports have not arrived, since the store or another process has ended, or a process is too late."""


class ReportRound:
    """Sends this process's report, and fetches the merged report. All processes of `place` use the same `number`."""

    def __init__(self, place: Rendezvous, number: int, report: StepReport) -> None:
        self._place: Rendezvous | None = place
        self._number = number
        self._unsent: StepReport | None = msgspec.structs.replace(report, rank=place.rank)
        self._pause = FIRST_PAUSE / 2
        self._has_ended = threading.Event()
        self._error = ""
        self.merged: StepReport | None = None
        """None until all reports have arrived."""
        self.seconds = 0.0
        """The time until the merged report has arrived."""
        self._start = time.monotonic()
        self._poller = Poller("relaxc reports", self._poll)
        weakref.finalize(self, self._poller.stop)
        self._poller.start()

    def wait(self, timeout: timedelta) -> StepReport:
        """Return the merged report. Raises ReportError if it doesn't arrive."""
        if not self._has_ended.is_set():
            self._pause = FIRST_PAUSE / 2
            self._poller.wake()
            self._has_ended.wait(timeout.total_seconds())
        if self.merged is None:
            raise ReportError(self._error or f"a process has sent no report within {timeout.total_seconds():g} s")
        return self.merged

    def _poll(self) -> float:
        assert self._place is not None
        try:
            self._send(self._place)
            self.merged = self._merge(self._place) if self._place.rank == 0 else self._fetch(self._place)
        except RuntimeError as error:  # the base class of torch's errors
            self._error = f"the store doesn't answer: {first_line(str(error))}"
        if self.merged is not None or self._error:
            self.seconds = time.monotonic() - self._start
            self._place = None  # It would keep the store open.
            self._has_ended.set()
            self._poller.stop()
        self._pause = min(2 * self._pause, LONGEST_PAUSE)
        return self._pause

    def _send(self, place: Rendezvous) -> None:
        if (report := self._unsent) is not None:
            self._unsent = None
            place.store.append(f"reports/{self._number}", msgspec.json.encode(report).decode() + "\n")  # type: ignore[attr-defined]

    def _merge(self, place: Rendezvous) -> StepReport | None:
        store = place.store
        lines = _peek(store, f"reports/{self._number}").splitlines()
        if len(lines) < place.workers:
            return None
        merged = merge([msgspec.json.decode(line, type=StepReport) for line in lines])
        store.set(f"merged/{self._number}", msgspec.json.encode(merged).decode())
        store.delete_key(f"reports/{self._number}")
        # Each process has sent a later report, so none of them needs the previous result.
        store.delete_key(f"merged/{self._number - 1}")
        return merged

    def _fetch(self, place: Rendezvous) -> StepReport | None:
        value = _peek(place.store, f"merged/{self._number}")
        return msgspec.json.decode(value, type=StepReport) if value else None


def _peek(store: Store, key: str) -> bytes:
    """Return the value of a key, or no bytes. This takes one round trip, where `check` and `get` take three."""
    value = store.compare_set(key, ABSENT, ABSENT)  # For a missing key, it sets nothing and returns the expected value.
    return b"" if value == ABSENT.encode() else value


class Reports:
    """Sends and receives this process's reports, with one `ReportRound` for each report. Creating it is collective."""

    def __init__(self, device: torch.device) -> None:
        # torchrun keeps its store when it restarts the workers, so each run needs keys of its own.
        world = dist.distributed_c10d._get_default_group()  # noqa: SLF001
        can_send = device.type in (each.type for each in world._device_types)  # noqa: SLF001 - NCCL can't with offloading
        token = torch.tensor([secrets.randbits(62)], device=device if can_send else "cuda")
        with own_calls(world):
            dist.broadcast(token, 0)
        self._prefix = f"relaxc/choice/{int(token)}"
        self._rounds = 0
        self._timeout = to_timedelta(timeout_of(None))
        self._recent: deque[ReportRound] = deque(maxlen=4)
        """Another process may wait for a round that this process doesn't read, so the round must go on."""
        self._latency = measure_latency(self._store())

    def _store(self) -> PrefixStore:
        """Return the store. A lasting reference would keep its port open after destroy_process_group()."""
        return PrefixStore(self._prefix, dist.distributed_c10d._get_default_store())  # noqa: SLF001

    def send(self, report: StepReport) -> None:
        """Start the next round."""
        self._rounds += 1
        seconds = self._recent[-1].seconds if self._recent else 0.0
        report = msgspec.structs.replace(report, machines={machine(): 1}, latency=self._latency, round_seconds=seconds)
        place = Rendezvous(self._store(), dist.get_rank(), dist.get_world_size())
        self._recent.append(ReportRound(place, self._rounds, report))

    def receive(self) -> StepReport:
        """Wait for the merged report of the last round. Raises ReportError if it doesn't arrive."""
        return self._recent[-1].wait(self._timeout)
