"""Three emulated hosts with torchrun, started with the same command. Workers, links and hosts fail."""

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
from emulated_hosts import skip_without_hosts
from folders import FAULTS_SCRIPTS
from waiting import HANG

from relaxc.tools.hosts.hosts import Hosts, Link, end, linked_hosts

HOSTS = 3
TORCHRUN = (
    sys.executable, "-m", "torch.distributed.run", "--nnodes=1", "--nproc-per-node=1", "--max-restarts=1000",
    "--rdzv-backend=c10d",
)  # fmt: skip


class Run:
    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts, self.folder = hosts, folder
        self.agents = [self.start(host) for host in range(HOSTS)]

    def start(self, host: int) -> Any:
        store = f"{self.hosts.address(0)}:29500"
        script = [str(FAULTS_SCRIPTS / "member.py"), str(self.folder / f"{host}.jsonl")]
        # Emulated hosts share their name, so torchrun can't tell by itself which one holds the store.
        is_host = f"--rdzv-conf=is_host={int(host == 0)}"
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
        end = time.monotonic() + HANG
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
    skip_without_hosts()
    with linked_hosts(HOSTS, Link(1000)) as hosts:
        run, last, others = Run(hosts, tmp_path), HOSTS - 1, range(HOSTS - 1)
        run.until_workers(HOSTS, range(HOSTS))

        killed = run.last(last)[3]
        os.kill(killed, signal.SIGKILL)
        run.until(lambda: run.last(last)[3] != killed, "torchrun starts the worker again")
        run.until_workers(HOSTS, range(HOSTS))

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
