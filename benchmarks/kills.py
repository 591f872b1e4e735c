"""Trains with workers that are killed and started again, and the same without faults.

Every 20 to 40 seconds one of four workers gets SIGKILL, and starts again after 5 seconds. The workers run as plain
processes, and on four hosts under torchrun, where one of the faults is a link that goes down. If torchft is installed,
its workers get the same kills. `--seconds` is the length of each run.
"""

import argparse
import importlib.util
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import kills_worker
from kills_worker import Step
from on_hosts import Figure, show

from relaxc.hosts.hosts import Hosts, Link, linked_hosts, loopback_hosts
from relaxc.runtime.membership.store import serve

WORKERS = 4
INTERVAL = (20.0, 40.0)
"""The shortest and the longest time between two faults, in seconds."""
LINK_DOWN = 15.0
"""Seconds for which a link is down. The others exclude its worker after 10."""
TORCHRUN = ("-m", "torch.distributed.run", "--nnodes=1", "--max-restarts=1000", "--rdzv-backend=c10d")


@dataclass
class Result:
    rate: float
    """Iterations a second."""
    pauses: list[float]
    """For each kill the seconds until the others have made a step without the killed worker."""
    weights: set[str]
    loss: float


class Run:
    """Four workers. On emulated hosts torchrun restarts a killed worker. On loopback, `Run.kill` starts the next."""

    def __init__(self, hosts: Hosts, folder: Path, library: str, address: str, seed: int) -> None:
        self._hosts, self._folder, self._address = hosts, folder, address
        self._script = [kills_worker.__file__, library, address, str(folder), str(seed)]
        (folder / "end").touch()
        for number in range(WORKERS):
            (folder / f"{number}.result").touch()
            self._start(number)

    def _start(self, number: int) -> None:
        options = [f"--rdzv-endpoint={self._address}", f"--rdzv-id={number}", f"--rdzv-conf=is_host={number == 0}"]
        command = [sys.executable, *([*TORCHRUN, *options] if self._hosts.link else []), *self._script, str(number)]
        with (self._folder / f"{number}.log").open("a") as log:
            self._hosts.spawn(number, command, stdout=log, stderr=subprocess.STDOUT)

    def steps(self, number: int | str = "*") -> list[Step]:
        """The steps of one worker or of all, in the order of time."""
        texts = (path.read_text() for path in self._folder.glob(f"{number}.jsonl"))
        return sorted(Step(*json.loads(line)) for text in texts for line in text.split("\n")[:-1])

    def _until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + 300
        while not condition():
            if time.monotonic() > end:
                raise TimeoutError("\n".join(path.read_text()[-2000:] for path in self._folder.glob("*.log")))
            time.sleep(0.5)

    def until_all_train(self) -> None:
        now = time.monotonic()
        self._until(lambda: len({s.pid for s in self.steps() if s.time > now and s.workers == WORKERS}) == WORKERS)

    def kill(self, number: int) -> float:
        """Kill a worker, and return the time."""
        os.kill(self.steps(number)[-1].pid, signal.SIGKILL)
        moment = time.monotonic()
        if not self._hosts.link:
            self._start(number)
        return moment

    def cut_link(self, number: int) -> None:
        command = f"ip link set dev eth0 down && sleep {LINK_DOWN} && ip link set dev eth0 up"
        assert self._hosts.spawn(number, ["sh", "-c", command]).wait() == 0

    def finish(self) -> list[tuple[str, float]]:
        """End the run. Return the hash of the weights and the held-out loss of each worker."""
        self.until_all_train()
        (self._folder / "end").write_text(str(self.steps()[-1].iteration + 20))
        results = list(self._folder.glob("*.result"))
        self._until(lambda: all(path.read_text() for path in results))
        return [json.loads(path.read_text()) for path in results]


def inject_faults(run: Run, end: float, cuts_link: bool) -> list[float]:
    """Cause faults until shortly before `end`. Return the times of the kills."""
    draw, moment, kills = random.Random(0), time.monotonic(), []
    while (moment := moment + draw.uniform(*INTERVAL)) < end - LINK_DOWN:
        time.sleep(max(0.0, moment - time.monotonic()))
        run.until_all_train()
        number = draw.randrange(WORKERS)
        if cuts_link and kills and number > 0:  # host 0 has the store
            run.cut_link(number)
            cuts_link = False
        else:
            kills.append(run.kill(number))
    return kills


def measure(hosts: Hosts, library: str, address: str, seconds: float, faults: bool, seed: int = 0) -> Result:
    """Train for `seconds` after all workers have made a step."""
    with tempfile.TemporaryDirectory() as folder:
        run = Run(hosts, Path(folder), library, address, seed)
        run.until_all_train()
        end = time.monotonic() + seconds
        kills = inject_faults(run, end, cuts_link=hosts.link is not None) if faults else []
        time.sleep(max(0.0, end - time.monotonic()))
        answers, steps = run.finish(), run.steps()
    made = {step.iteration for step in steps if end - seconds <= step.time <= end}
    pauses = [next(s.time for s in steps if s.time > kill and s.workers < WORKERS) - kill for kill in kills]
    result = Result(len(made) / seconds, pauses, {weights for weights, _ in answers}, answers[0][1])
    print(f"{library}, {hosts.link or 'loopback'}: {result}", file=sys.stderr, flush=True)
    return result


def as_processes(seconds: float, faults: bool) -> Result:
    store = serve(0)
    with loopback_hosts(WORKERS) as hosts:
        return measure(hosts, "relaxc", f"127.0.0.1:{store.port}", seconds, faults)


def under_torchrun(seconds: float, faults: bool) -> Result:
    with linked_hosts(WORKERS, Link(1000)) as hosts:
        return measure(hosts, "relaxc", f"{hosts.address(0)}:{hosts.free_port()}", seconds, faults, seed=1)


def with_torchft(seconds: float) -> Result:
    from torchft.coordination import LighthouseServer

    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    address = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
    with loopback_hosts(WORKERS) as hosts:
        return measure(hosts, "torchft", address, seconds, faults=True)


def figures(seconds: float) -> list[Figure]:
    ways = {"processes": as_processes, "hosts": under_torchrun}
    runs = {name: (way(seconds, faults=True), way(seconds, faults=False)) for name, way in ways.items()}
    worst_loss, result = max(quiet.loss for _, quiet in runs.values()), []
    for name, (faults, quiet) in runs.items():
        result += [
            Figure(f"{name}: steps with faults / without", 0.95, faults.rate / quiet.rate),
            Figure(f"{name}: median seconds until the others step again", 1.5, statistics.median(faults.pauses), True),
            Figure(f"{name}: distinct models at the end", 1, len(faults.weights), True),
            Figure(f"{name}: held-out loss with faults / worst of 2 seeds", 1.05, faults.loss / worst_loss, True),
        ]
    if importlib.util.find_spec("torchft") is not None:
        ours, theirs = runs["processes"][0], with_torchft(seconds)
        result.append(Figure("steps with faults / steps of torchft", 1, ours.rate / theirs.rate))
    return result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=300)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    return show(figures(arguments.seconds), arguments.json)


if __name__ == "__main__":
    sys.exit(main())
