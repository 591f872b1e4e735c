"""Merges the timing reports of all processes through the store, so that autotuning needs no process group.

Each process appends its report to a key. Rank 0 merges the reports, and the other processes read the merged report. A
background thread makes these calls, so the training loop never blocks on the store.
"""

import math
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

from relaxc.autotune.times import SAMPLES, StepSample, TypicalStep, merge_samples, typical_step
from relaxc.autotune.traffic import ExchangeSize
from relaxc.base.torch_compat.distributed import PrefixStore, default_group, default_store, timeout_of
from relaxc.comm.collectives import own_calls
from relaxc.comm.failure import first_line
from relaxc.comm.failure_detector import host_id
from relaxc.comm.poller import Poller
from relaxc.comm.rendezvous import Rendezvous, measure_latency, own_client, to_timedelta
from relaxc.comm.store_reads import peek
from relaxc.model.parameters import device_for

FIRST_PAUSE, LONGEST_PAUSE = 0.002, 0.1
"""The seconds between two polls of the store. The pause doubles after each poll."""
SECONDS_BETWEEN_REPORTS, SECONDS_WHILE_PREPARING = 1.0, 0.1
SECONDS_PER_PROCESS = 0.01
"""The shortest time between two reports, for each process of the run, since rank 0 must merge all reports."""
ROUND_TRIPS, POLLING_SECONDS = 4, 0.01
"""On an idle link, a round of reports takes up to ROUND_TRIPS round trips to the store, plus POLLING_SECONDS.
Two round trips would suffice if all processes sent at the same time, and polled at the right moment."""
MOST_STEPS = 8
"""A report is read after at most this many steps, since the steps may have become much slower."""
NEGLIGIBLE_FRACTION = 0.01
"""While a trial is prepared, a round of reports is read at once if it takes less than this fraction of a step."""
LONG_STEP = 3.0
"""Seconds. If the first timed step is longer, the next report is read at once, so the trial begins a step sooner."""


class StepReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The measurements and findings of one process, or after `merge` of all processes."""

    rank: int = 0
    """The rank also makes each report unique, since a FileStore may drop the second of two equal texts."""
    samples: list[StepSample] = []
    machines: dict[str, int] = {}
    """The number of processes on each host, by its `host_id`."""
    latency: float = 0.0
    round_seconds: float = 0.0
    """The time that the last round of reports has taken."""
    size: ExchangeSize | None = None
    missing_memory: int = 0
    """The bytes that a further plan would lack."""
    unsupported_reason: str = ""
    """Why no plan can train a model."""
    matrix_optimizer: str = ""
    """The name of an optimizer that needs a plan of FOR_MATRIX_OPTIMIZERS."""
    failure: str = ""
    """Why the proposed plan can't be built or connected."""
    built: list[str] = []
    connected: list[str] = []


def merge(reports: Sequence[StepReport]) -> StepReport:
    """Merge the reports of all processes."""
    reports = sorted(reports, key=lambda report: report.rank)
    latency = max(report.latency for report in reports)
    return StepReport(
        samples=merge_samples([report.samples for report in reports], latency),
        machines=dict(sum((Counter(report.machines) for report in reports), Counter())),
        latency=latency,
        round_seconds=max(report.round_seconds for report in reports),
        size=reports[0].size,
        missing_memory=max(report.missing_memory for report in reports),
        unsupported_reason=next((report.unsupported_reason for report in reports if report.unsupported_reason), ""),
        matrix_optimizer=max(report.matrix_optimizer for report in reports),
        failure=next((report.failure for report in reports if report.failure), ""),
        built=sorted(set.intersection(*(set(report.built) for report in reports))),
        connected=sorted(set.intersection(*(set(report.connected) for report in reports))),
    )


def steps_until_report(report: StepReport, times: TypicalStep, is_preparing: bool) -> int:
    """Return the steps from reading `report` until sending the next one. The first steps are all reported."""
    if times.steps < SAMPLES and not is_preparing:
        return 0
    seconds = SECONDS_WHILE_PREPARING if is_preparing else SECONDS_BETWEEN_REPORTS
    return int(max(seconds, SECONDS_PER_PROCESS * sum(report.machines.values())) / times.step)


def steps_until_read(last: StepReport, is_preparing: bool) -> int:
    """Return the steps from sending a report until reading the merged report, which should have arrived by then."""
    on_idle_link = 2 * ROUND_TRIPS * last.latency + POLLING_SECONDS
    if (times := typical_step(last.samples)) is None:
        return 0
    is_urgent = is_preparing or (times.steps == 1 and times.step > LONG_STEP)
    if is_urgent and on_idle_link < NEGLIGIBLE_FRACTION * times.step:
        return 0
    steps = max(on_idle_link, last.round_seconds) / times.step  # The reports may queue behind the gradients.
    return math.ceil(min(steps, MOST_STEPS))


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
            self._place = None  # This reference would keep the store open.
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
        lines = (peek(store, f"reports/{self._number}") or b"").splitlines()
        if len(lines) < place.workers:
            return None
        merged = merge([msgspec.json.decode(line, type=StepReport) for line in lines])
        store.set(f"merged/{self._number}", msgspec.json.encode(merged).decode())
        store.delete_key(f"reports/{self._number}")
        # Each process has sent a later report, so none of them needs the previous result.
        store.delete_key(f"merged/{self._number - 1}")
        return merged

    def _fetch(self, place: Rendezvous) -> StepReport | None:
        value = peek(place.store, f"merged/{self._number}")
        return msgspec.json.decode(value, type=StepReport) if value else None


class Reports:
    """Sends and receives this process's reports, with one `ReportRound` for each report. Creating it is collective."""

    def __init__(self, device: torch.device) -> None:
        # torchrun keeps its store when it restarts the workers, so each run needs keys of its own.
        world = default_group()
        token = torch.tensor([secrets.randbits(62)], device=device_for(world, device))
        with own_calls(world):
            dist.broadcast(token, 0)
        self._prefix = f"relaxc/autotune/{int(token)}"
        self._rounds = 0
        self._timeout = to_timedelta(timeout_of(None))
        self._recent: deque[ReportRound] = deque(maxlen=4)
        """Keeps the last rounds running, since another process may wait for a round that this process doesn't read."""
        self._latency = measure_latency(self._place().store)

    def _place(self) -> Rendezvous:
        """Return a new `Rendezvous` for the reports. A stored one would keep the store's port open for ever."""
        store = PrefixStore(self._prefix, own_client(default_store()))
        return Rendezvous(store, dist.get_rank(), dist.get_world_size(), script_store=default_store())

    def send(self, report: StepReport) -> None:
        """Start the next round."""
        self._rounds += 1
        seconds = self._recent[-1].seconds if self._recent else 0.0
        report = msgspec.structs.replace(report, machines={host_id(): 1}, latency=self._latency, round_seconds=seconds)
        self._recent.append(ReportRound(self._place(), self._rounds, report))

    def receive(self) -> StepReport:
        """Wait for the merged report of the last round. Raises ReportError if it doesn't arrive."""
        return self._recent[-1].wait(self._timeout)
