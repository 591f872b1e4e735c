"""Four emulated hosts with torchrun, started with the same command. Workers, links and hosts fail."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from relaxc.hosts.hosts import Hosts, Link, Unavailable, end, linked_hosts

HOSTS = 4
TORCHRUN = (
    sys.executable, "-m", "torch.distributed.run", "--nnodes=1", "--nproc-per-node=1", "--max-restarts=1000",
    "--rdzv-backend=c10d",
)  # fmt: skip


class Run:
    def __init__(self, hosts: Hosts, folder: Path, store_host: int = 0) -> None:
        self.hosts, self.folder, self.store_host = hosts, folder, store_host
        self.agents = [self.start(host) for host in range(HOSTS)]

    def start(self, host: int) -> Any:
        store = f"{self.hosts.address(self.store_host)}:29500"
        script = [str(Path(__file__).with_name("programs") / "member.py"), str(self.folder / f"{host}.jsonl")]
        # Emulated hosts share their name, so torchrun can't tell by itself which one holds the store.
        is_host = f"--rdzv-conf=is_host={int(host == self.store_host)}"
        with (self.folder / f"{host}.log").open("a") as log:
            return self.hosts.spawn(
                host, [*TORCHRUN, f"--rdzv-endpoint={store}", f"--rdzv-id=host{host}", is_host, *script],
                env={"STORE": store, "OMP_NUM_THREADS": "1"}, stdout=log, stderr=log,
            )  # fmt: skip

    def last(self, host: int) -> tuple[int, int, int, int]:
        """The view, the number of workers, the iteration and the process of a host's last step."""
        path = self.folder / f"{host}.jsonl"
        lines = (
            [line for line in path.read_text().splitlines(keepends=True) if line[-1:] == "\n"] if path.exists() else []
        )
        return tuple(json.loads(lines[-1])) if lines else (0, 0, 0, 0)

    def until(self, true: Callable[[], bool], what: str) -> None:
        end = time.monotonic() + 120
        while not true():
            assert time.monotonic() < end, f"{what}: {[self.last(h) for h in range(HOSTS)]}\n{self.logs()}"
            time.sleep(0.1)

    def until_workers(self, count: int, hosts: range) -> None:
        self.until(lambda: all(self.last(h)[1] == count for h in hosts), f"{count} workers on {list(hosts)}")

    def logs(self) -> str:
        return "\n".join(path.read_text()[-1500:] for path in self.folder.glob("*.log"))

    def link(self, host: int, state: str) -> None:
        assert self.hosts.spawn(host, ["ip", "link", "set", "dev", "eth0", state]).wait() == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_run_survives_a_killed_worker_and_a_lost_link(tmp_path: Path) -> None:
    try:
        with linked_hosts(HOSTS, Link(1000)) as hosts:
            run, last, others = Run(hosts, tmp_path), HOSTS - 1, range(HOSTS - 1)
            run.until_workers(HOSTS, range(HOSTS))

            os.kill(run.last(last)[3], signal.SIGKILL)
            run.until_workers(HOSTS - 1, others)
            run.until_workers(HOSTS, range(HOSTS))  # torchrun has started it again

            process = run.last(last)[3]
            run.link(last, "down")
            run.until_workers(HOSTS - 1, others)
            alone = run.last(last)
            iteration = run.last(0)[2]
            run.until(lambda: run.last(0)[2] > iteration + 20, "the others go on")
            assert run.last(last) == alone  # it makes no step alone
            run.link(last, "up")
            run.until_workers(HOSTS, range(HOSTS))
            assert run.last(last)[3] == process

            end(run.agents[0])  # host 0 is lost, and the store with it
            run.until(lambda: all(agent.poll() for agent in run.agents[1:]), "all hosts fail")
            for host in range(1, HOSTS):  # if torchrun notices the loss first, it ends the worker with SIGTERM
                assert re.search("RX0604|closing signal SIGTERM", (tmp_path / f"{host}.log").read_text())
    except Unavailable as error:
        pytest.skip(f"hosts cannot be made here: {error}")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_only_one_of_two_halves_that_reach_the_store_trains_on(tmp_path: Path) -> None:
    try:
        with linked_hosts(HOSTS + 1, Link(1000)) as hosts:
            hosts.spawn(HOSTS, [sys.executable, "-m", "relaxc", "store", "--port", "29500"])
            run, halves = Run(hosts, tmp_path, store_host=HOSTS), [range(2), range(2, 4)]
            run.until_workers(HOSTS, range(HOSTS))
            for one, other in itertools.product(*halves):
                for host, to in ((one, other), (other, one)):
                    assert hosts.spawn(host, ["ip", "route", "add", "blackhole", hosts.address(to)]).wait() == 0
            run.until(lambda: any(run.last(half[0])[1] == 2 for half in halves), "one half goes on")
            training, cut_off = sorted(halves, key=lambda half: run.last(half[0])[1])
            before = [run.last(host) for host in cut_off]
            run.until(lambda: all("RX0652" in (tmp_path / f"{h}.log").read_text() for h in cut_off), "an error")
            assert [run.last(host) for host in cut_off] == before
            assert all(hosts.address(host) in (tmp_path / f"{cut_off[0]}.log").read_text() for host in training)
            assert run.last(training[0])[2] > before[0][2] + 20
    except Unavailable as error:
        pytest.skip(f"hosts cannot be made here: {error}")
