"""Runs a store and workers on emulated hosts with separate disks, and collects the workers' events."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

from benchmarks.support.results import Row
from benchmarks.support.workers import FORK
from relaxc.elastic.store import serve
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts
from relaxc.tools.hosts.in_host import die_with, enter

PORT = 29500
MAX_WAIT_SECONDS = 300


def record(**values: object) -> None:
    """In a worker, save an event with its time."""
    with Path(os.environ["EVENTS"]).open("a") as file:
        file.write(json.dumps({"host": int(os.environ["HOST"]), "time": time.monotonic(), **values}) + "\n")


class Cluster:
    """Runs a store on the last of `hosts`, and workers on the others. Workers are forked to avoid slow imports."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts, self.folder = hosts, folder
        self.store = f"{hosts.address(hosts.count - 1)}:{PORT}"
        self.processes: dict[int, BaseProcess] = {}
        (folder / "events").touch()
        self.start(hosts.count - 1, lambda: (serve(PORT), signal.pause()))

    def start(self, host: int, function: Callable[[], object]) -> None:
        """Call the function in a new process on a host, whose working directory is empty."""
        parent = os.getpid()

        def run() -> None:
            for namespace in self.hosts.namespaces[host]:
                enter(namespace)
            die_with(parent)
            os.chdir(tempfile.mkdtemp(dir=self.folder))
            os.environ.update(STORE=self.store, HOST=str(host), EVENTS=str(self.folder / "events"))
            os.environ.update(GLOO_SOCKET_IFNAME=self.hosts.interface, TORCH_CPP_LOG_LEVEL="ERROR")
            log = os.open(self.folder / f"{host}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            for stream in (sys.stdout, sys.stderr):
                os.dup2(log, stream.fileno())
            torch.set_num_threads(1)
            function()

        sys.stdout.flush()
        self.processes[host] = FORK.Process(target=run)
        self.processes[host].start()

    def signal(self, host: int, number: int) -> None:
        """Send a signal to the worker of a host and to all its descendants."""
        pids = [self.processes[host].pid]
        for pid in pids:  # The list grows during the loop.
            children = subprocess.run(["ps", "-o", "pid=", "--ppid", str(pid)], capture_output=True, check=False)
            pids += map(int, children.stdout.split())
        for pid in pids:
            os.kill(pid, number)

    def events(self, host: int, name: str) -> list[Row]:
        """Return the events of a host that have the key `name`."""
        events = map(json.loads, (self.folder / "events").read_text().split("\n")[:-1])
        return [event for event in events if event["host"] == host and name in event]

    def step(self, host: int) -> int:
        return max((event["step"] for event in self.events(host, "step")), default=0)

    def longest_step(self, host: int, start: float, end: float) -> float:
        """Return the longest time between two steps of a host, among those that end between `start` and `end`."""
        times = [event["time"] for event in self.events(host, "step")]
        return round(max(after - before for before, after in pairwise(times) if start < after <= end), 2)

    def log(self, host: int) -> str:
        return (self.folder / f"{host}.log").read_text()

    def until(self, condition: Callable[[], object]) -> None:
        """Wait for the condition. Raises RuntimeError with the logs if a worker fails, or at the timeout."""
        end = time.monotonic() + MAX_WAIT_SECONDS
        while not condition():
            if time.monotonic() > end or any((process.exitcode or 0) > 0 for process in self.processes.values()):
                raise RuntimeError("\n".join(f"--- host {host}\n{self.log(host)[-3000:]}" for host in self.processes))
            time.sleep(0.05)


@contextmanager
def cluster(workers: int, network: str) -> Iterator[Cluster]:
    """Create hosts for `workers` workers and a store."""
    with tempfile.TemporaryDirectory() as folder, linked_hosts(workers + 1, Link.parse(network)) as hosts:
        made = Cluster(hosts, Path(folder))
        try:
            yield made
        finally:
            for host, process in made.processes.items():
                if process.is_alive():
                    made.signal(host, signal.SIGKILL)
                process.join()
