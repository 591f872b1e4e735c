"""The kinds of fault. Each function causes one fault, and returns when the cause of the fault is over.

The member on host 0 is never ended on purpose, except by `kill_all`, so that its process shows leaks.
"""

import os
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.fault_tolerance.chaos.cluster import RESTART_AFTER, Cluster
from benchmarks.fault_tolerance.chaos.task import HEARTBEAT_TIMEOUT, TIMEOUT, Case
from benchmarks.fault_tolerance.chaos.worker import SAVE_EVERY

CHANGE = "Membership.change"


@dataclass
class Fault:
    """One fault, its random choices, and the processes that may suffer from it."""

    cluster: Cluster
    draw: random.Random
    victim: int
    other: int
    """Another host than `victim`. It is host 0 only if there are two members."""
    may_end: set[int] = field(default_factory=set)
    """The processes that may end."""
    may_differ: set[int] = field(default_factory=set)
    """The processes that may have wrong values until they are healed."""
    problems: list[str] = field(default_factory=list)

    def one_process(self, host: int) -> list[int]:
        return [self.draw.choice(self.cluster.pids(host))]

    def condemn(self, host: int) -> None:
        self.may_end.update(self.cluster.pids(host))

    def kill(self, host: int) -> None:
        self.condemn(host)
        self.cluster.send_signal(self.one_process(host), signal.SIGKILL)

    def last(self) -> None:
        """Wait for a time that may be shorter or longer than `heartbeat_timeout`."""
        self.cluster.wait(self.draw.uniform(0.5, 2) * HEARTBEAT_TIMEOUT)

    def remove_victim(self) -> None:
        """Kill the victim, and wait until the others have noticed it, but not until it starts again."""
        self.kill(self.victim)
        self.cluster.wait(TIMEOUT, lambda: self.cluster.has_ended(self.victim))
        self.cluster.wait(RESTART_AFTER / 2)

    def start_joiner(self, **changes: object) -> None:
        """Start a member with other settings in the victim's place. That member has to end."""
        cluster = self.cluster
        cluster.start(self.victim, **changes)
        self.condemn(self.victim)
        if not cluster.wait(4 * TIMEOUT, lambda: cluster.has_ended(self.victim)):
            self.problems.append(f"the member with {changes} did not end")
            self.kill(self.victim)

    def calls(self, most: int) -> int:
        """Draw a number of calls. Small numbers are more likely, since most short functions run early."""
        return round(most ** self.draw.random())


def _is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


# --- processes that end or stop


def kill(fault: Fault) -> None:
    fault.kill(fault.victim)


def kill_two(fault: Fault) -> None:
    fault.kill(fault.victim)
    fault.kill(fault.other)


def kill_all(fault: Fault) -> None:
    """Kill all members soon after a checkpoint, and the store too."""
    cluster, start = fault.cluster, time.monotonic()
    cluster.wait(2 * SAVE_EVERY, lambda: any(row.iteration % SAVE_EVERY == 3 for row in cluster.rows(start)))
    for host in range(cluster.case.members):
        fault.kill(host)
    cluster.attempt += 1
    restart_store(fault, after=0)


def kill_in_iteration(fault: Fault) -> None:
    fault.condemn(fault.victim)
    fault.cluster.order(fault.one_process(fault.victim), "signal", signal.SIGKILL, fault.draw.randint(1, 100))
    fault.cluster.wait(TIMEOUT, lambda: fault.cluster.has_ended(fault.victim))


def kill_in_change(fault: Fault) -> None:
    fault.condemn(fault.victim)
    fault.cluster.order(fault.one_process(fault.victim), "signal", signal.SIGKILL, fault.calls(1000), CHANGE)
    fault.cluster.wait(0.6)
    fault.kill(fault.other)
    fault.cluster.wait(2 * TIMEOUT, lambda: fault.cluster.has_ended(fault.victim))


def kill_joiner(fault: Fault) -> None:
    fault.remove_victim()
    fault.start_joiner(first_order=("signal", signal.SIGKILL, fault.calls(1000), CHANGE))


def stop(fault: Fault) -> None:
    pids = fault.cluster.pids(fault.victim)
    fault.cluster.send_signal(pids, signal.SIGSTOP)
    fault.last()
    fault.cluster.send_signal(pids, signal.SIGCONT)


def _stop_itself(fault: Fault, calls: int, first: str = "") -> None:
    cluster, (pid,) = fault.cluster, fault.one_process(fault.victim)
    cluster.order([pid], "signal", signal.SIGSTOP, calls, first)
    if first:
        cluster.wait(0.6)
        fault.kill(fault.other)
    cluster.wait(2 * TIMEOUT, lambda: pid not in cluster.pids(fault.victim) or _is_stopped(pid))
    fault.last()
    cluster.send_signal([pid], signal.SIGCONT)


def stop_in_iteration(fault: Fault) -> None:
    _stop_itself(fault, fault.draw.randint(1, 100))


def stop_in_change(fault: Fault) -> None:
    _stop_itself(fault, fault.calls(1000), CHANGE)


def detach(fault: Fault) -> None:
    fault.condemn(fault.victim)
    fault.cluster.order(fault.cluster.pids(fault.victim), "leave")
    fault.cluster.wait(TIMEOUT, lambda: fault.cluster.has_ended(fault.victim))


def sigterm(fault: Fault) -> None:
    fault.condemn(fault.victim)
    fault.cluster.send_signal(fault.cluster.pids(fault.victim), signal.SIGTERM)
    fault.cluster.wait(TIMEOUT, lambda: fault.cluster.has_ended(fault.victim))


# --- workers that hang, have wrong values, or can't join


def hang(fault: Fault) -> None:
    fault.condemn(fault.victim)
    fault.cluster.order(fault.one_process(fault.victim), "hang", 2 * TIMEOUT)
    fault.cluster.wait(2 * TIMEOUT)


def nan_batch(fault: Fault) -> None:
    fault.may_differ.update(fault.cluster.pids(fault.victim))
    fault.cluster.order(fault.one_process(fault.victim), "nan")
    fault.cluster.wait(1)


def flipped_bit(fault: Fault) -> None:
    fault.may_differ.update(fault.cluster.pids(fault.victim))
    fault.cluster.order(fault.one_process(fault.victim), "flip_bit")
    fault.cluster.wait(1)


def different_joiner(fault: Fault) -> None:
    fault.remove_victim()
    fault.start_joiner(difference=fault.draw.choice(["spec", "model", "optimizer", "groups"]))


def loopback_joiner(fault: Fault) -> None:
    fault.remove_victim()
    fault.start_joiner(difference="loopback")


def unreachable_joiner(fault: Fault) -> None:
    """The joiner is behind a firewall or NAT that lets no connection in."""
    fault.remove_victim()
    links = [(host, fault.victim) for host in range(fault.cluster.hosts.count) if host != fault.victim]
    fault.cluster.drop(links, "tcp flags & (syn | ack) == syn")
    fault.start_joiner()
    fault.cluster.mend_network()


# --- the network


def _cut(fault: Fault, links: list[tuple[int, int]]) -> None:
    fault.cluster.drop(links)
    fault.last()
    fault.cluster.mend_network()


def _between(side: set[int], other_side: set[int]) -> list[tuple[int, int]]:
    return [link for a in side for b in other_side for link in ((a, b), (b, a))]


def broken_link(fault: Fault) -> None:
    _cut(fault, _between({fault.victim}, {fault.other}))


def one_way_link(fault: Fault) -> None:
    _cut(fault, [(fault.victim, fault.other)])


def isolated_host(fault: Fault) -> None:
    _cut(fault, _between({fault.victim}, set(range(fault.cluster.hosts.count)) - {fault.victim}))


def split_network(fault: Fault) -> None:
    side = {fault.victim, fault.other}
    _cut(fault, _between(side, set(range(fault.cluster.case.members)) - side))


# --- the store


def restart_store(fault: Fault, after: float = HEARTBEAT_TIMEOUT) -> None:
    fault.cluster.store.kill()
    fault.cluster.store.join()
    fault.cluster.wait(fault.draw.uniform(0.5, 2) * after)
    fault.cluster.start_store()


def frozen_store(fault: Fault) -> None:
    os.kill(fault.cluster.store.pid, signal.SIGSTOP)
    fault.last()
    os.kill(fault.cluster.store.pid, signal.SIGCONT)


def bad_record(fault: Fault) -> None:
    view = fault.cluster.rows(time.monotonic() - TIMEOUT)[-1].view
    fault.cluster.append_to_store(f"relaxc//log/{view}", fault.draw.choice(['{"type":"Unknown"}\n', '{"type":"Lo']))
    fault.cluster.wait(1)


Kind = Callable[[Fault], None]
KINDS: list[Kind] = [
    kill, kill_two, kill_in_iteration, kill_in_change, kill_joiner, stop, stop_in_iteration, stop_in_change, detach,
    sigterm, hang, nan_batch, flipped_bit, different_joiner, loopback_joiner, unreachable_joiner, broken_link,
    one_way_link, isolated_host, split_network, restart_store, frozen_store, bad_record,
]  # fmt: skip
NEED_MORE_THAN_TWO = {kill_two, kill_in_change, stop_in_change, split_network, flipped_bit}
"""With only two members, these faults would leave no healthy member or no majority."""


def kinds_for(case: Case) -> list[Kind]:
    """Return the kinds of fault that can happen to a case, except `kill_all`."""
    impossible = (NEED_MORE_THAN_TWO if case.members == 2 else set()) | (set() if case.equal else {flipped_bit})
    return [kind for kind in KINDS if kind not in impossible]
