"""One run with faults, and runs without faults at the same time, so that all runs see the same load."""

from __future__ import annotations

import random
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.fault_tolerance.chaos import faults, invariants, task
from benchmarks.fault_tolerance.chaos.cluster import Cluster
from benchmarks.fault_tolerance.chaos.faults import Fault, Kind
from benchmarks.fault_tolerance.chaos.worker import EVALUATE_EVERY, Row, Settings
from relaxc.tools.hosts.hosts import Link, linked_hosts

RECOVERY = 90.0
"""The seconds after a fault within which all members must train together again, with equal values."""


@dataclass
class Result:
    """The figures of one trial. The lists of iterations and of losses begin with the run that had the faults."""

    spec: str
    seconds: float = 0.0
    violations: list[str] = field(default_factory=list)
    pauses: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """By kind, for each fault the longest time in seconds in which the run made no new iteration."""
    views: int = 0
    growth: dict[str, tuple[float, float]] = field(default_factory=dict)
    iterations: list[int] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)


@contextmanager
def _cluster(case: task.Case, folder: Path, seed: int, seconds: float) -> Iterator[Cluster]:
    folder.mkdir(parents=True)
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


def _iterations(cluster: Cluster, start: float, end: float) -> int:
    """Return by how many iterations a run has advanced between two times."""
    rows = cluster.rows()
    before, after = (max(row.iteration for row in rows if row.time <= moment) for moment in (start, end))
    return after - before


def _loss(cluster: Cluster, last_iteration: int) -> float:
    """Return the median of all workers' held-out losses in the five evaluations up to an iteration."""
    recent = range(last_iteration - 5 * EVALUATE_EVERY, last_iteration + 1)
    return statistics.median(row.loss for row in cluster.rows() if row.loss is not None and row.iteration in recent)


def run_trial(
    case: task.Case, folder: Path, *, seconds: float, count: int, kinds: Sequence[Kind], controls: int, seed: int
) -> Result:
    """Run a case with `count` faults for at least `seconds`, beside `controls` runs with other seeds and no faults.

    If `kinds` is empty, the first fault is `kill_all`, and the other faults are of all kinds.
    """
    with ExitStack() as stack:
        clusters = []
        for number in range(1 + controls):
            clusters.append(stack.enter_context(_cluster(case, folder / str(number), seed + number, seconds)))
            if not _recovers(clusters[-1], 5 * RECOVERY):
                raise TimeoutError(f"the workers did not start; their logs are in {clusters[-1].folder}")
        trial, start = Trial(clusters[0], seed), time.monotonic()
        trial.run(kinds or faults.kinds_for(case), [] if kinds else [faults.kill_all], seconds, count)
        end = time.monotonic()
        trial.finish()
        result, last = trial.result, min(max(row.iteration for row in cluster.rows()) for cluster in clusters)
        result.seconds = round(end - start)
        result.iterations = [_iterations(cluster, start, end) for cluster in clusters]
        result.losses = [_loss(cluster, last) for cluster in clusters]
        return result
