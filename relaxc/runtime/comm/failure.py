"""Finds out which rank failed when an exchange fails.

Each worker whose exchange fails writes a report to the TCPStore. The other workers, which may be computing, write a
report as soon as they see the first one. A rank without a report is missing: its process has ended, which its liveness
socket shows at once (liveness.py), or it sends no report within REPORT_TIMEOUT.

A thread of its own reads and writes the store. So a worker reports while it computes, and a store that does not answer
delays nobody.
"""

from __future__ import annotations

import textwrap
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NoReturn

import msgspec
from torch._C._distributed_c10d import Store  # not exported to type checkers

from relaxc.errors import ExchangeError, ModelError
from relaxc.runtime.comm.liveness import find_ended
from relaxc.runtime.comm.process_groups import CollectiveError, ProcessGroups, read_process

POLL_INTERVAL = 0.5
"""Seconds between two reads of the store while nothing has failed."""
REPORT_TIMEOUT = 5.0
"""Seconds to wait for the reports of workers whose process has not ended. One that is able to report has done so by
then."""
READ_TIMEOUT = 0.5
"""Seconds to wait until the others have read all reports, too. The store may end with this process."""
LONG_WAIT = 0.2
"""Seconds of waiting for an exchange after which a worker asks whether the next rank has ended."""
IDLE_AFTER = 0.5
"""Seconds without a call of `on_wait` after which a worker counts as idle. A waiting worker calls it often."""

OTHER_FAILED = "another worker's exchange failed"
INTERRUPTED = "an exception interrupted backward()"
STORE_HOST = "the process that hosts the TCPStore (rank 0 or torchrun's agent)"
RESTART = "restart the run from the last checkpoint"
UNEVEN_LOOPS = "if the workers' loops differ in length, put them into `with relaxed.join():`"
SAME_CALLS = f"call it after the same iteration on all workers; {UNEVEN_LOOPS}"


class Report(msgspec.Struct, frozen=True):
    """One worker's report of the failure. Numbers are -1 if they are unknown."""

    error: str
    iteration: int = -1
    bucket: int = -1
    peer: int = -1
    """The rank at the other end of the connection that failed."""
    idle: bool = False
    """Whether the worker took no part in an exchange at that time."""
    call: str = ""
    """The collective function that the worker's user had called, such as consensus()."""


class FailureReports:
    """The reports of all workers, which a thread exchanges through the store."""

    def __init__(self, store: Store, rank: int, workers: int) -> None:
        self.reports: dict[int, Report] = {}
        """The reports that this worker has read so far, by rank."""
        self.missing: list[int] = []
        """The ranks that another worker found missing."""
        self.any_failed = self.store_lost = False
        self.last_wait = 0.0
        """When this worker last waited for an exchange, in seconds of the monotonic clock."""
        self.waiting = 0.0
        """Seconds that this worker has waited for the current exchange, or for the last one."""
        self.call = ""
        """The collective function that the user has called, if any."""
        self._store, self._rank, self._workers = store, rank, workers
        self._complete = self._all_complete = False
        """`_complete` is True once this worker knows that every rank has reported or ended. `_all_complete` is True
        once all reporting workers know it."""
        self._own: Report | None = None
        self._published: Report | None = None
        self._found_missing: list[int] | None = None
        self._stopped, self._wake = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="relaxc reports", daemon=True)

    def start(self) -> None:
        if self._workers > 1:
            self._thread.start()

    def stop(self) -> None:
        """End the thread, which must not use torch while the interpreter ends. Give up if the store does not answer."""
        self._stopped.set()
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(1.0)

    def publish(self, report: Report) -> None:
        """Write this worker's report."""
        self._own = msgspec.structs.replace(report, call=self.call)
        self._wake.set()

    def gather(self, report: Report) -> Mapping[int, Report]:
        """Write this worker's report, and wait until each other worker has written one or has ended, REPORT_TIMEOUT
        seconds at most.

        Returns the reports by rank. There are none if the store is lost.
        """
        if self._workers == 1:
            return {self._rank: report}
        self.publish(report)
        self._wait_until(lambda: self._complete, REPORT_TIMEOUT)
        self._wait_until(lambda: self._all_complete, READ_TIMEOUT)
        return dict(self.reports)

    def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end and self._thread.is_alive() and not condition():
            time.sleep(0.02)

    def report_missing(self, ranks: list[int]) -> None:
        """Write which ranks sent no report. A worker that was only suspended reads it when it resumes."""
        self._found_missing = ranks
        self._wake.set()

    def _run(self) -> None:
        try:
            while not self._stopped.is_set():
                self._wake.clear()
                self._poll()
                self._wake.wait(0.1 if self.any_failed else POLL_INTERVAL)
            self._write()  # a report may have been published just before this process ends
        except RuntimeError:  # from the store
            self.store_lost = True

    def _poll(self) -> None:
        idle = time.monotonic() - self.last_wait > IDLE_AFTER
        if self._own is None and self._store.check(["failed"]):
            self.publish(Report(OTHER_FAILED, idle=idle))
        if self._own is None and not idle and self.waiting > LONG_WAIT:
            self._ask_next_rank()
        if self._own is None:
            return
        self._write()
        if not self._complete:
            self._read()
        self._all_complete = self._complete and self._store.add("complete", 0) >= len(self.reports)

    def _read(self) -> None:
        """Read new reports, and find out which ranks will send none."""
        missing = [r for r in range(self._workers) if r not in self.reports]
        ended = self._find_ended(missing)  # before reading, since a process may write its report just before it ends
        for rank in missing:
            if self._store.check([f"report/{rank}"]):
                self.reports[rank] = msgspec.json.decode(self._store.get(f"report/{rank}"), type=Report)
        if len(self.reports.keys() | ended) == self._workers:
            self._store.add("complete", 1)
            self._complete = True

    def _ask_next_rank(self) -> None:
        """Report a failure if the next rank has ended. The connections of a killed process stay open as long as its
        child processes, such as the workers of a data loader, so that exchanges with it do not fail at once."""
        rank = (self._rank + 1) % self._workers
        if self._find_ended([rank]):
            self.publish(Report("its process has ended", peer=rank))

    def _find_ended(self, ranks: list[int]) -> set[int]:
        ended = find_ended({rank: read_process(self._store, rank) for rank in ranks})
        return {rank for rank, has_ended in ended.items() if has_ended}

    def _write(self) -> None:
        """Write this worker's new findings, and read which ranks others found missing."""
        if self._own is not None and self._published is not self._own:
            self._store.set(f"report/{self._rank}", msgspec.json.encode(self._own).decode())
            self._store.set("failed", "1")
            self._store.check(["failed"])  # `set` does not wait for an answer, so this shows that the store is there
            self.reports[self._rank] = self._published = self._own
            self.any_failed = True
        if self._found_missing is not None:
            self._store.set("missing", msgspec.json.encode(self._found_missing).decode())
        elif self.any_failed and not self.missing and self._store.check(["missing"]):
            self.missing = msgspec.json.decode(self._store.get("missing"), type=list[int])


class FailureMonitor:
    """Raises an error that names the rank and the cause when an exchange fails.

    The C++ runtime calls `on_wait`, `on_failure`, `on_backward_exception` and `raise_error`.
    """

    view_ended = False
    """Whether training goes on with other members (view_monitor.py)."""

    def __init__(self, groups: ProcessGroups) -> None:
        self._rank, self._workers = groups.rank, groups.workers
        self._reports = FailureReports(groups.store, groups.rank, groups.workers)
        self._raised: ExchangeError | None = None
        self.start, self.stop = self._reports.start, self._reports.stop

    @contextmanager
    def collective_call(self, name: str) -> Iterator[None]:
        """While the user is in a collective function, such as consensus(), reports of this worker name it."""
        self._reports.call = name
        try:
            yield
        finally:
            self._reports.call = ""

    @contextmanager
    def diagnose_failures(self, iteration: int) -> Iterator[None]:
        """Pass the error of a failed collective call to `on_failure`, which finds out which worker has failed."""
        try:
            yield
        except CollectiveError as error:
            self.on_failure(iteration, -1, -1, str(error))

    @contextmanager
    def suppress_lost_worker(self) -> Iterator[None]:
        """With a membership, suppress the errors that a lost worker causes, and set `view_ended`. Else do nothing."""
        yield

    def on_wait(self, seconds: float, iteration: int = -1) -> None:
        """Called many times while this worker waits, with the seconds so far. Raises an error as soon as another worker
        has failed."""
        self._reports.last_wait, self._reports.waiting = time.monotonic(), seconds
        if self._reports.any_failed:
            self.on_failure(iteration, -1, -1, OTHER_FAILED)

    def on_failure(self, iteration: int, bucket: int, peer: int, error: str) -> NoReturn:
        """Called when an exchange of this worker has failed.

        Raises ExchangeError: RX0603, or RX0604 if the store is lost too.
        """
        if self._raised is None:
            self._raised = self._diagnose(Report(error, iteration, bucket, peer))
        raise self._raised

    def on_backward_exception(self, iteration: int) -> None:
        """Called when an exception in the user's code interrupted backward(), so that this exchange can't complete."""
        self._reports.publish(Report(INTERRUPTED, iteration))

    def raise_error(self, code: str, message: str, help: str) -> NoReturn:
        """Raises the error for a mistake of the user that the C++ runtime has noticed."""
        raise (ModelError if code.startswith("RX04") else ExchangeError)(code, message, help)

    def _diagnose(self, own: Report) -> ExchangeError:
        reports = self._reports.gather(own)
        failed = f"rank {self._rank}: the exchange failed at {_place(own)}"
        if not reports:
            state = "has ended" if self._reports.store_lost else "does not answer"
            return ExchangeError(
                "RX0604", f"{failed}{_connection(own)}, and {STORE_HOST} {state} ({first_line(own.error)})", RESTART
            )
        missing = [r for r in range(self._workers) if r not in reports]
        if missing:
            self._reports.report_missing(missing)
        calls = {rank: report.call for rank, report in reports.items() if report.call}
        if calls and len(calls) < len(reports) and not missing:
            message = (
                f"{failed}; rank {_list(calls)} called {next(iter(calls.values()))}, and rank "
                f"{_list(reports.keys() - calls.keys())} did not ({first_line(own.error)})"
            )
            return ExchangeError("RX0603", message, SAME_CALLS)
        interrupted = any(report.error == INTERRUPTED for report in reports.values())
        advice = RESTART if interrupted else f"{RESTART}; {UNEVEN_LOOPS}"
        return ExchangeError("RX0603", self._describe(own, reports, missing), advice)

    def _describe(self, own: Report, reports: Mapping[int, Report], missing: list[int]) -> str:
        """The message for a failure while all workers train."""
        interrupted = [r for r, report in reports.items() if report.error == INTERRUPTED]
        idle = [r for r, report in reports.items() if report.idle and r != self._rank]
        causes = (report for report in reports.values() if report.bucket >= 0 or report.error == INTERRUPTED)
        shown = own if own.bucket >= 0 else next(causes, own)
        failed = f"rank {self._rank}: the exchange failed at {_place(shown)}"
        if interrupted:
            return f"{failed}: {INTERRUPTED} on rank {_list(interrupted)}"
        if missing:
            cause = f"; missing: rank {_list(missing)}"
        elif idle:
            cause = f"; rank {_list(idle)} is alive but does not take part in the exchange"
        elif self._rank in self._reports.missing:
            cause = "; the other workers waited for this one until the timeout and gave up"
        elif different := _different_iterations(reports):
            cause = f"; {different}"
        else:
            cause = f"{_connection(shown)}, though all workers are alive"
        return f"{failed}{cause} ({first_line(shown.error)})"


def _different_iterations(reports: Mapping[int, Report]) -> str:
    """Names the iteration of each worker if they differ, since some of them left out a step or a batch."""
    iterations = {rank: report.iteration for rank, report in reports.items() if report.iteration >= 0}
    if len(set(iterations.values())) < 2:
        return ""
    places = ", ".join(f"rank {rank} in {iteration}" for rank, iteration in sorted(iterations.items()))
    return f"the workers are in different iterations: {places}; give all the same loop"


def _list(ranks: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(ranks)))


def _connection(report: Report) -> str:
    return f" on the connection to rank {report.peer}" if report.peer >= 0 else ""


def _place(report: Report) -> str:
    names = [f"iteration {report.iteration}"] if report.iteration >= 0 else []
    names += [f"bucket {report.bucket}"] if report.bucket >= 0 else []
    return ", ".join(names) or "a wait"


def first_line(text: str) -> str:
    """The first line of an error's text, at most 200 characters."""
    return textwrap.shorten(text.strip().splitlines()[0], 200, placeholder=" ...") if text.strip() else "no details"
