"""One run with faults."""

import random
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.fault_tolerance.chaos import faults, invariants, task
from benchmarks.fault_tolerance.chaos.cluster import Cluster
from benchmarks.fault_tolerance.chaos.faults import Fault, Kind
from benchmarks.fault_tolerance.chaos.worker import Row, Settings
from relaxc.tools.hosts.hosts import Link, linked_hosts

RECOVERY = 90.0
"""The seconds after a fault within which all members must train together again, with equal values."""


@dataclass
class Result:
    """The figures of one trial."""

    spec: str
    seconds: float = 0.0
    violations: list[str] = field(default_factory=list)
    pauses: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """By kind, for each fault the longest time in seconds in which the run made no new iteration."""
    views: int = 0
    growth: dict[str, tuple[float, float]] = field(default_factory=dict)


@contextmanager
def _cluster(case: task.Case, folder: Path, seed: int, seconds: float) -> Iterator[Cluster]:
    settings = Settings(case, folder, "", seed, planned_iterations=round(seconds / task.STEP))
    with linked_hosts(case.members + 1, Link(1000)) as hosts, closing(Cluster(hosts, settings)) as cluster:
        yield cluster


def _recovers(cluster: Cluster, seconds: float = RECOVERY) -> bool:
    """Wait until all members train together, and return whether they do."""
    case, start = cluster.case, time.monotonic()

    def is_healthy() -> bool:
        pids = {pid for host in range(case.members) for pid in cluster.pids(host)}
        rows = cluster.rows(max(start, time.monotonic() - 10))
        return len(pids) == case.members * case.shards and invariants.is_healthy(rows, case.members, pids)

    return cluster.wait(seconds, is_healthy)


class Trial:
    """Causes faults in a cluster, and collects their effects."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster, self._draw = cluster, random.Random(seed)
        self.result = Result(cluster.case.spec)
        self._excused: set[Row] = set()
        """The rows of processes with injected wrong values, until a state transfer replaced the values."""

    def run(self, kinds: Sequence[Kind], first: Sequence[Kind], seconds: float, count: int) -> None:
        """Cause `count` faults, evenly spread over the time. No kind is repeated until all kinds have happened."""
        start, waiting = time.monotonic(), list(first)
        for number in range(count):
            due = start + seconds * (number + self._draw.uniform(0, 0.5)) / count
            self._cluster.wait(max(due - time.monotonic(), self._draw.uniform(0, task.STEP)))
            waiting = waiting or self._draw.sample(kinds, len(kinds))
            if not self._cause(waiting.pop()):
                return
        self._cluster.wait(start + seconds - time.monotonic())

    def _cause(self, kind: Kind) -> bool:
        """Cause one fault, and return whether the run has recovered from it."""
        cluster, name = self._cluster, kind.__name__
        victim, other = self._draw.sample(range(1, cluster.case.members), 2) if cluster.case.members > 2 else (1, 0)
        fault, start, earlier_ends = Fault(cluster, self._draw, victim, other), time.monotonic(), len(cluster.ends)
        kind(fault)
        recovered = _recovers(cluster)
        rows = cluster.rows(start)
        self._excused.update(row for row in rows if row.pid in fault.may_differ)
        ends = sorted({(end.host, end.code) for end in cluster.ends[earlier_ends:] if end.pid not in fault.may_end})
        problems = [*fault.problems, *(f"host {host} ended with status {code}" for host, code in ends)]
        problems += [] if recovered else ["the run did not recover"]
        pause = invariants.longest_pause(rows, start, time.monotonic())
        self.result.pauses[name].append(round(pause, 2))
        self.result.violations += [f"{name} at {start:.0f} s: {problem}" for problem in problems]
        print(f"{start:.2f} {name} of host {victim} ({other}): pause of {pause:.1f} s", *problems, sep="; ", flush=True)
        return recovered

    def finish(self) -> None:
        """End the run, and check all of its rows."""
        cluster, result = self._cluster, self.result
        rows, earlier_ends = cluster.rows(), len(cluster.ends)
        cluster.restarts = False
        (cluster.folder / "end").write_text(str(max(row.iteration for row in rows) + 12))
        ended = cluster.wait(RECOVERY, lambda: all(map(cluster.has_ended, range(cluster.case.members))))
        if not ended or any(end.code for end in cluster.ends[earlier_ends:]):
            result.violations.append(f"the run did not end well: {cluster.ends[earlier_ends:]}")
        result.violations += invariants.violations([row for row in cluster.rows() if row not in self._excused])
        result.views, result.growth = rows[-1].view, invariants.growth(rows)


def run_trial(case: task.Case, folder: Path, *, seconds: float, count: int, kinds: Sequence[Kind], seed: int) -> Result:
    """Run a case with `count` faults for at least `seconds`. The workers write their logs into `folder`.

    If `kinds` is empty, the first fault is `kill_all`, and the other faults are of all kinds.
    """
    with _cluster(case, folder, seed, seconds) as cluster:
        if not _recovers(cluster, 5 * RECOVERY):
            raise TimeoutError(f"the workers did not start; their logs are in {folder}")
        trial, start = Trial(cluster, seed), time.monotonic()
        trial.run(kinds or faults.kinds_for(case), [] if kinds else [faults.kill_all], seconds, count)
        trial.result.seconds = round(time.monotonic() - start)
        trial.finish()
        return trial.result
