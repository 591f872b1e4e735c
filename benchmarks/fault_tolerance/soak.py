"""Trains a tiny model for a long time on a bad network, and compares a worker's resources near the start and the end.

The link loses 1 % of its packets, and a worker stalls every 17 seconds. In one long pause, rank 0 and the store stop.
In another one, a host loses its link. The results are counts and processor times, so all modes run side by side.
"""

import itertools
import json
import os
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median
from typing import NamedTuple

import torch
import torch.distributed as dist

import relaxc
from benchmarks.fault_tolerance.chaos import task
from benchmarks.fault_tolerance.chaos.cluster import Cluster
from benchmarks.fault_tolerance.chaos.worker import Settings, enter_host, resources
from benchmarks.support.results import Results, Row
from relaxc.build.runtime_library import build_runtime
from relaxc.tools.hosts.hosts import Link, linked_hosts

RESULTS = Results.beside(__file__)
MODES = {"automatic": "", "late_updates": "late_updates", "swarm": "swarm", "elastic": "four_bits"}
"""The spec of each mode. The link is so slow that automatic mode switches to a plan."""
LINK, WORKERS = Link(2, delay=0.002, loss=0.01), 3
SECONDS, STALL_SECONDS, PAUSE_SECONDS, STEP_SECONDS = 1800, 1.5, 60, 0.02
"""The seconds of the run, of a stall, of a long pause, and of the sleep that stands for an accelerator's step."""
PERIODS = 100
"""Each period of the run has one stall, and gives one sample of each worker."""


class Sample(NamedTuple):
    """The totals of one worker since its start, and its present resources."""

    steps: int
    processor_seconds: float
    has_plan: bool
    threads: int
    files: int
    megabytes: float


def train(settings: Settings, namespaces: list[str]) -> None:
    """Train until the process is killed, and keep the latest `Sample` in a file."""
    enter_host(namespaces, settings.folder / f"{settings.host}.log")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, spec = task.make_model(), settings.case.spec
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if is_elastic := spec == MODES["elastic"]:
        relaxc.compile(spec).attach(model, optimizer, membership=relaxc.membership(settings.store, min_workers=2))
    else:
        address, port = settings.store.split(":")
        dist.init_process_group("gloo", store=dist.TCPStore(address, int(port)), rank=settings.host, world_size=WORKERS)
        model = relaxc.DistributedDataParallel(model, spec=spec or None)
    file = settings.folder / f"{settings.host}.partial"
    for step in itertools.count(1):
        x, y = task.batch(settings.host, step)
        time.sleep(STEP_SECONDS)
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 0:
            file.write_text(
                json.dumps(Sample(step, time.process_time(), is_elastic or model.is_attached, *resources()))
            )
            file.replace(file.with_suffix(".sample"))


class SoakCluster(Cluster):
    """The chaos benchmark's hosts, with the loop of this file."""

    def start_shard(self, settings: Settings) -> BaseProcess:
        return self.spawn(train, settings, self.hosts.namespaces[settings.host])

    def samples(self) -> list[Sample]:
        return [Sample(*json.loads(file.read_text())) for file in sorted(self.folder.glob("*.sample"))]

    def store_bytes(self) -> int:
        """Return the bytes that the store's host has received and sent."""
        rows = Path(f"/proc/{self.hosts.holders[self.store_host]}/net/dev").read_text().splitlines()
        fields = next(row.replace(":", " ").split() for row in rows if "eth0" in row)
        return int(fields[1]) + int(fields[9])

    def stop(self, pids: list[int], seconds: float) -> None:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(seconds)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    def disturb(self, period: int) -> None:
        """Stall a worker. After a third and after two thirds of the run, make a long pause instead."""
        if period == PERIODS // 3:
            self.stop([*self.pids(0), self.store.pid], PAUSE_SECONDS)
        elif period == 2 * PERIODS // 3:
            self.drop([link for host in range(self.hosts.count) for link in ((1, host), (host, 1)) if host != 1])
            time.sleep(PAUSE_SECONDS)
            self.mend_network()
        else:
            self.stop(self.pids(period % WORKERS), STALL_SECONDS)


class Moment(NamedTuple):
    time: float
    store_bytes: int
    workers: list[Sample]


def summary_of(moments: list[Moment]) -> Row:
    """Return the figures of a part of the run. A list has one value for each worker."""
    first, last = moments[0], moments[-1]
    by_worker = list(zip(*(moment.workers for moment in moments), strict=True))
    steps = [samples[-1].steps - samples[0].steps for samples in by_worker]
    seconds = [samples[-1].processor_seconds - samples[0].processor_seconds for samples in by_worker]
    # Reports and probes briefly add a thread and a socket, so use medians.
    medians = {
        name: [median(getattr(sample, name) for sample in samples) for samples in by_worker]
        for name in ("threads", "files", "megabytes", "has_plan")
    }
    return medians | {
        "steps": steps,
        "step_seconds": sum(seconds) / max(sum(steps), 1),
        "store_bytes_per_second": (last.store_bytes - first.store_bytes) / (last.time - first.time),
    }


def soak(spec: str, seconds: float = SECONDS) -> Row:
    with linked_hosts(WORKERS + 1, LINK) as hosts, tempfile.TemporaryDirectory() as folder:
        cluster = SoakCluster(hosts, Settings(task.Case(spec, (), WORKERS), Path(folder), "", 0, 0))
        cluster.restarts = False
        moments = []
        try:
            cluster.wait(600, lambda: sum(each.has_plan for each in cluster.samples()) == WORKERS or cluster.ends)
            for period in range(PERIODS + 1):
                moments.append(Moment(time.monotonic(), cluster.store_bytes(), cluster.samples()))
                if period < PERIODS:
                    cluster.disturb(period)
                    cluster.wait((seconds - 2 * PAUSE_SECONDS) / PERIODS - STALL_SECONDS)
        finally:
            cluster.close()
        for end in cluster.ends:
            print(Path(folder, f"{end.host}.log").read_text())
    tenth = PERIODS // 10
    return {
        "steps": min(sample.steps for sample in moments[-1].workers),
        "ended_workers": len(cluster.ends),
        "second_tenth": summary_of(moments[tenth : 2 * tenth + 1]),
        "last_tenth": summary_of(moments[-tenth - 1 :]),
    }


def measure() -> None:
    os.environ["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # the hosts have no names, about which each connection would warn
    build_runtime()

    def run(mode: str, spec: str) -> Row:
        return RESULTS.measure(partial(soak, spec), *filter(None, [spec]), mode=mode)

    with ThreadPoolExecutor(len(MODES)) as pool:
        list(pool.map(run, MODES, MODES.values()))
