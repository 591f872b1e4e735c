"""Emulated hosts with a store and workers. A member that has ended starts again, as it does under torchrun."""

import bisect
import itertools
import json
import multiprocessing
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore

from benchmarks.fault_tolerance.chaos import worker
from benchmarks.fault_tolerance.chaos.worker import Row, Settings
from relaxc.elastic.store import serve
from relaxc.tools.hosts.hosts import Hosts

PORT = 29500
RESTART_AFTER = 1.0
"""Seconds until a member that has ended starts again."""
PROCESSES = multiprocessing.get_context("forkserver")  # imports torch once, instead of once for each restart


@dataclass(frozen=True)
class End:
    """A process that has ended. A negative `code` is a signal."""

    host: int
    pid: int
    code: int


def _serve_store(namespaces: list[str], log: Path) -> None:
    worker.enter_host(namespaces, log)
    store = serve(PORT)  # noqa: F841 - it serves as long as it exists
    signal.pause()


def _append_to_store(namespaces: list[str], log: Path, key: str, text: str) -> None:
    worker.enter_host(namespaces, log)
    TCPStore("127.0.0.1", PORT).append(key, text)


class Cluster:
    """One member on each host but the last, which has the store."""

    def __init__(self, hosts: Hosts, settings: Settings) -> None:
        self.hosts, self.case, self.folder = hosts, settings.case, settings.folder
        self.store_host = self.case.members
        self._settings = replace(settings, store=f"{hosts.address(self.store_host)}:{PORT}")
        self.ends: list[End] = []
        self.restarts, self.attempt = True, 0
        self._members: dict[int, list[BaseProcess]] = {}
        self._restart_times: dict[int, float] = {}
        self._ports = itertools.count(PORT + 1)
        self._hosts_with_rules: set[int] = set()
        self._rows: list[Row] = []
        self._bytes_read: dict[Path, int] = {}
        (self.folder / "end").touch()
        self.start_store()
        for host in range(self.case.members):
            self.start(host)

    # --- processes

    def start(self, host: int, **changes: Any) -> None:
        """Start the processes of a member, with these changes of their settings."""
        self._restart_times.pop(host, None)
        settings = replace(self._settings, attempt=self.attempt, host=host, replica_port=next(self._ports), **changes)
        shards = [replace(settings, shard=shard) for shard in range(self.case.shards)]
        self._members[host] = [self.start_shard(shard) for shard in shards]

    def start_shard(self, settings: Settings) -> BaseProcess:
        return self.spawn(worker.main, settings, self.hosts.namespaces[settings.host])

    def spawn(self, function: Callable[..., None], *arguments: Any) -> BaseProcess:
        # A process has only one fork server. If an import set this, it would replace the modules that tests preload.
        PROCESSES.set_forkserver_preload([__name__, "torch._dynamo"])
        process = PROCESSES.Process(target=function, args=arguments, daemon=True)
        process.start()
        return process

    def start_store(self) -> None:
        self.store = self.spawn(_serve_store, self.hosts.namespaces[self.store_host], self.folder / "store.log")

    def append_to_store(self, key: str, text: str) -> None:
        self.spawn(
            _append_to_store, self.hosts.namespaces[self.store_host], self.folder / "store.log", key, text
        ).join()

    def pids(self, host: int) -> list[int]:
        """Return the running processes of a member."""
        return [process.pid for process in self._members.get(host, []) if process.pid and process.is_alive()]

    def send_signal(self, pids: list[int], number: int) -> None:
        for process in itertools.chain(*self._members.values()):
            if process.pid in pids and process.is_alive():
                os.kill(process.pid, number)

    def order(self, pids: list[int], *words: Any) -> None:
        """Tell processes to call their method `order_NAME` before the next iteration."""
        for pid in pids:
            (self.folder / "order").write_text(json.dumps(words))
            (self.folder / "order").rename(self.folder / f"{pid}.order")

    def close(self) -> None:
        for process in [self.store, *itertools.chain(*self._members.values())]:
            process.kill()
            process.join()

    # --- the network

    def _run_nft(self, commands: dict[int, str]) -> None:
        """Run a command of the firewall on each of some hosts, all at the same time."""
        processes = [self.hosts.spawn(host, ["nft", command]) for host, command in commands.items()]
        assert not any(process.wait() for process in processes), "the benchmark needs nft (Debian: nftables)"

    def drop(self, links: list[tuple[int, int]], condition: str = "") -> None:
        """Drop the packets from the first to the second host of each link, if they meet the condition."""
        chain = "add table ip chaos; add chain ip chaos input { type filter hook input priority 0; }"
        commands = {target: chain for _, target in links}
        for source, target in links:
            commands[target] += f"; add rule ip chaos input ip saddr {self.hosts.address(source)} {condition} drop"
        self._run_nft(commands)
        self._hosts_with_rules.update(commands)

    def mend_network(self) -> None:
        self._run_nft(dict.fromkeys(self._hosts_with_rules, "flush ruleset"))
        self._hosts_with_rules.clear()

    # --- time

    def wait(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Restart ended members for some seconds, or until a condition holds. Return whether it holds."""
        end = time.monotonic() + seconds
        while not until():
            if time.monotonic() >= end:
                return False
            time.sleep(0.1)
            self._restart_ended_members()
        return True

    def _restart_ended_members(self) -> None:
        now = time.monotonic()
        for host, processes in list(self._members.items()):
            codes = [process.exitcode for process in processes]
            if any(codes) or None not in codes:  # torchrun ends all ranks of a host if one of them fails
                self._collect(host)
                self._restart_times[host] = now + RESTART_AFTER
        for host in [host for host, due in self._restart_times.items() if due < now and self.restarts]:
            self.start(host)

    def _collect(self, host: int) -> None:
        for process in self._members.pop(host):
            process.kill()
            process.join()
            assert process.pid is not None and process.exitcode is not None
            self.ends.append(End(host, process.pid, process.exitcode))
            process.close()

    def has_ended(self, host: int) -> bool:
        return host not in self._members

    # --- the workers' logs

    def rows(self, since: float = 0.0) -> list[Row]:
        """Return the rows that were written after a time, in the order of time."""
        for path in self.folder.glob("*.rows"):
            with path.open("rb") as file:
                file.seek(self._bytes_read.get(path, 0))
                lines = [line for line in file if line.endswith(b"\n")]
            self._bytes_read[path] = self._bytes_read.get(path, 0) + sum(map(len, lines))
            for line in lines:
                bisect.insort(self._rows, Row(*json.loads(line)))
        return self._rows[bisect.bisect(self._rows, (since,)) :]
