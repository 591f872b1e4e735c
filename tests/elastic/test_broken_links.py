"""Workers on emulated hosts that reach the store, but not all other workers."""

import re
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
from emulated_hosts import skip_without_hosts
from member_runs import HEARTBEAT_TIMEOUT, Run, last_step, logs
from worker_processes import NEVER, Worker

from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

pytestmark = pytest.mark.slow
STORE_HOST = 4


class Network:
    """Four hosts for workers, and one for the store."""

    def __init__(self, run: Run, hosts: Hosts) -> None:
        self.run, self.hosts = run, hosts
        run.job["spec"] = "exact"
        run.start_store(host=hosts.address(STORE_HOST), namespaces=hosts.namespaces[STORE_HOST])

    def start(self, host: int, interface: str = "", **job: Any) -> Worker:
        environment = {"GLOO_SOCKET_IFNAME": interface}  # if it is empty, the worker finds the interface
        return self.run.start(host=host, namespaces=self.hosts.namespaces[host], environment=environment, **job)

    def _firewall(self, host: int, commands: str) -> None:
        assert self.hosts.spawn(host, ["nft", commands]).wait() == 0

    def block(self, sources: list[int], target: int, rule: str = "drop") -> None:
        """Apply a rule to the packets from some hosts that arrive at the host `target`."""
        chain = "add table ip test; add chain ip test input { type filter hook input priority 0; }"
        addresses = ", ".join(map(self.hosts.address, sources))
        self._firewall(target, f"{chain}; add rule ip test input ip saddr {{ {addresses} }} {rule}")

    def mend(self, target: int) -> None:
        self._firewall(target, "flush ruleset")


@pytest.fixture
def network(run: Run) -> Iterator[Network]:
    if shutil.which("nft") is None:
        pytest.skip("the firewall nft is not installed")
    skip_without_hosts()
    with linked_hosts(STORE_HOST + 1, Link(1000)) as hosts:
        yield Network(run, hosts)


@pytest.mark.parametrize("rule", ["drop", "reject with tcp reset"])
def test_joiners_that_the_members_can_not_reach_end_alone(network: Network, run: Run, rule: str) -> None:
    """One joiner is behind a firewall or NAT that lets no connection in, and one is told to listen on loopback."""
    healthy = [network.start(0), network.start(1)]
    run.until_members(*healthy)
    network.block([0, 1], 2, f"tcp flags & (syn | ack) == syn {rule}")
    hidden, loopback = network.start(2, may_end=True), network.start(3, "lo", may_end=True)
    address = network.hosts.address(2)
    with run.impatient(*healthy):
        run.until(lambda: hidden.status and loopback.status)
        run.until(lambda: f"/2 can't join: the members can't connect to it at {address}" in logs(*healthy))
    assert f"RX0652: the members of the run can't connect to this worker at {address}" in hidden.event("error")["text"]
    assert "RX0652: the members of the run can't connect to this worker at 127.0.0.1" in loopback.event("error")["text"]
    assert run.ends_with_equal_weights(*healthy)
    assert {step["view"] for step in healthy[0].events("step")} == {1}


@pytest.mark.parametrize(
    ("sources", "target", "excluded"), [([0], 2, 2), ([1, 2, 3], 0, 0)], ids=["one link", "rank 0 is cut off"]
)
def test_a_broken_link_excludes_one_worker_until_it_is_mended(
    network: Network, run: Run, sources: list[int], target: int, excluded: int
) -> None:
    """The arguments are ranks. The timeout is longer than the test."""
    run.until_members(*(network.start(host) for host in range(4)))
    workers = sorted(run.workers, key=lambda worker: last_step(worker)["rank"])
    hosts = [worker.job["host"] for worker in workers]
    network.block([hosts[rank] for rank in sources], hosts[target])
    healthy = [worker for worker in workers if worker is not workers[excluded]]
    with run.impatient(*workers):
        view = run.until_members(*healthy)
        run.until(lambda: "can't join: the members can't connect to it" in logs(*healthy))
    assert re.search(rf"rank {excluded} on \S+ is lost: it has (had no link to rank|not answered)", logs(*healthy))
    assert last_step(healthy[0])["view"] == view  # its attempts to join stop nobody
    network.mend(hosts[target])
    run.until_members(*workers)
    assert run.ends_with_equal_weights(*workers)


def test_only_one_of_two_halves_that_reach_the_store_trains_on(network: Network, run: Run) -> None:
    workers = [network.start(host, may_end=True) for host in range(4)]
    run.until_members(*workers)
    for host in range(4):
        network.block([2, 3] if host < 2 else [0, 1], host)
    with run.impatient(*workers):
        run.until(lambda: any(last_step(worker)["workers"] == 2 for worker in workers))
    halves = sorted([workers[:2], workers[2:]], key=lambda half: min(last_step(w)["workers"] for w in half))
    training, cut_off = halves
    run.until_members(*training)
    with run.impatient(*training):
        for worker in cut_off:
            worker.tell("limits", {"heartbeat_timeout": NEVER, "timeout": HEARTBEAT_TIMEOUT, "store_call": NEVER})
        run.processes.wait(cut_off)
    for worker in cut_off:
        assert worker.event("error")["code"] == "RX0652"
        assert last_step(worker)["workers"] > 2
    assert run.ends_with_equal_weights(*training)
