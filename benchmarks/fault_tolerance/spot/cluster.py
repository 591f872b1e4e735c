"""The cluster of the chaos benchmark, with a Trainer script on each host. Its processes are forks of this one."""

import gc
import json
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

import relaxc
from benchmarks.fault_tolerance.chaos.cluster import Cluster
from benchmarks.fault_tolerance.chaos.task import Case
from benchmarks.fault_tolerance.chaos.worker import Settings
from benchmarks.fault_tolerance.spot import worker
from benchmarks.support.workers import FORK
from relaxc.build.runtime_library import load_runtime
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

GUIDE = Path(__file__).parents[3] / "docs/how-to/spot-machines.md"
SCRIPT = re.findall(r"<!-- file: train.py -->\n```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[0]
HANG_SECONDS = 240
NO_LIMIT = 10**9


class SpotCluster(Cluster):
    """Hosts that train only up to the step that `allow` has set. No host restarts by itself."""

    def __init__(self, hosts: Hosts, settings: Settings, script: str) -> None:
        self.script = script
        for name in ("events", "limit"):
            (settings.folder / name).touch()
        super().__init__(hosts, settings)
        self.restarts = False

    def spawn(self, function: Callable[..., None], *arguments: Any) -> BaseProcess:
        sys.stdout.flush()
        process = FORK.Process(target=function, args=arguments)
        process.start()
        return process

    def start_shard(self, settings: Settings) -> BaseProcess:
        """Start a process. The store's host runs plain Trainer."""
        host = settings.host
        return self.spawn(worker.main, settings, self.hosts.namespaces[host], self.script, host == self.store_host)

    def running(self) -> list[int]:
        return [host for host in range(self.case.members) if not self.has_ended(host)]

    def end(self, hosts: list[int], signal: int) -> None:
        """Send a signal to all processes of the hosts, end all pauses, and wait for the end of these processes."""
        self.send_signal([pid for host in hosts for pid in self.pids(host)], signal)
        self.end_pauses()
        self.until(lambda: all(map(self.has_ended, hosts)))

    def kill_store(self) -> None:
        self.store.kill()
        self.store.join()

    # --- steps

    def until(self, condition: Callable[[], object]) -> None:
        """Wait for `condition`. Raises TimeoutError after `HANG_SECONDS`, or if all hosts end before it holds."""
        if not self.wait(HANG_SECONDS, lambda: condition() or not self._members) or not (self._members or condition()):
            raise TimeoutError(f"the run hangs or has ended; its logs are in {self.folder}")

    def allow(self, step: int) -> None:
        (self.folder / "limit").write_text(str(step))

    def step(self, host: int) -> int:
        """Return the last step that all running processes of a host have completed, including any save, or 0."""
        return min((max(self.values("reached", pid=pid), default=0) for pid in self.pids(host)), default=0)

    def train_to(self, step: int = 0) -> int:
        """Wait until all running hosts are at one step, which is at least `step`, and return it."""
        hosts, limit = self.running(), step

        def have_arrived() -> bool:
            nonlocal limit
            assert self.running() == hosts, f"a host has ended; the logs are in {self.folder}"
            steps = set(map(self.step, hosts))
            self.allow(limit := max(1, limit, *steps))
            return steps == {limit}

        self.until(have_arrived)
        return limit

    def pause(self, host: int, moment: str, shard: int = 0) -> None:
        """Train step by step, until a process of the host pauses at one of `worker.MOMENTS`."""
        pid = self.pids(host)[shard]
        earlier = self.values("paused", pid=pid)
        self.order([pid], moment)
        self.until(lambda: self.allow(self.step(host) + 1) or self.values("paused", pid=pid) != earlier)

    def end_pauses(self) -> None:
        for order in self.folder.glob("*.order"):
            order.unlink()

    def finish(self) -> list[int]:
        """Let the running hosts train to the end, and return them."""
        hosts, earlier = self.running(), len(self.ends)
        self.allow(NO_LIMIT)
        self.until(lambda: not self.running() or any(end.code for end in self.ends[earlier:]))
        assert not any(end.code for end in self.ends[earlier:]), f"a host has failed; the logs are in {self.folder}"
        return hosts

    # --- results

    def values(self, name: str, **source: int) -> list[Any]:
        """Return the values of the events `name`, of all processes or of one `host` or `pid`."""
        lines = (self.folder / "events").read_text().split("\n")[:-1]
        marks = [f'"{name}": ', *(f'"{key}": {value},' for key, value in source.items())]
        events = (json.loads(line) for line in lines if all(mark in line for mark in marks))
        return [event[name] for event in events if name in event]

    def log(self, host: int) -> str:
        return "".join(path.read_text() for path in self.folder.glob(f"{host}.*.log"))

    def disk(self, host: int) -> Path:
        return self.folder / f"disk{host}"

    def replace_disk(self, host: int, source: Path | None = None) -> None:
        shutil.rmtree(self.disk(host), ignore_errors=True)
        if source is not None:
            shutil.copytree(source, self.disk(host))

    def saved_step(self, host: int) -> int:
        return int((relaxc.last_checkpoint(self.disk(host)) or "0").rpartition("-")[2])

    def train_plainly(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Run the script with plain Trainer on one host, and return its first and last weights."""
        self.start(host := self.store_host)
        self.until(lambda: self.has_ended(host))
        return torch.load(self.folder / f"{host}.first"), torch.load(self.folder / f"{host}.last")

    def distance(self, hosts: list[int], plain: tuple[torch.Tensor, torch.Tensor]) -> float:
        """Return the largest distance of the hosts' last weights from plain Trainer's, relative to how far it moved."""
        first, last = plain
        weights = torch.stack([torch.load(self.folder / f"{host}.last") for host in hosts])
        return float((weights - last).norm(dim=1).max() / (last - first).norm())


@contextmanager
def spot_cluster(
    folder: Path, members: int = 2, shards: int = 1, spec: str = "allreduce", script: str = SCRIPT
) -> Iterator[SpotCluster]:
    """Start a store and `members` hosts, each with `shards` processes."""
    load_runtime()
    relaxc.compile(spec)
    gc.freeze()  # A garbage collection in a forked process would copy all pages.
    folder.mkdir(parents=True, exist_ok=True)
    settings = Settings(Case(spec, (), members, shards), folder, "", seed=0, planned_iterations=0)
    with linked_hosts(members + 1, Link(1000)) as hosts, closing(SpotCluster(hosts, settings, script)) as cluster:
        yield cluster
