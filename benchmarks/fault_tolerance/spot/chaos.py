"""Runs the guide's script with random faults, and compares its last weights with plain Trainer's.

    python -m benchmarks.fault_tolerance.spot.chaos $(seq 30) --results build/spot.jsonl

The seed picks the faults. With an odd seed, each host has two processes. The command skips the seeds that have passed,
and keeps the logs of a seed that fails. It needs the right to make namespaces.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import traceback
from functools import cache, partial
from pathlib import Path
from signal import SIGKILL, SIGTERM

os.environ["OMP_NUM_THREADS"] = "1"  # before torch is imported

import torch

from benchmarks.fault_tolerance.spot.cluster import SCRIPT, SpotCluster, spot_cluster
from benchmarks.support.results import Results, Row

FAULTS = {
    "kill": (SIGKILL, 1, False),
    "kill of all": (SIGKILL, None, False),
    "preemption": (SIGTERM, 1, False),
    "preemption of all": (SIGTERM, None, False),
    "lost store": (SIGKILL, 0, True),
    "lost store and host": (SIGKILL, 1, True),
    "loss of everything": (SIGKILL, None, True),
}
"""The signal, the number of hosts that get it (None for all), and whether the store is lost."""
MOMENTS = ("forward", "backward", "update", "save", "end of a save", "start of a transfer", "transfer")
DISKS = ("own", "empty", "old", "foreign")
FAULTS_PER_RUN = 4
FIRST_STEP, LAST_STEP = 5, 18
"""Faults begin between these steps: after the first save, and early enough for all hosts to return."""
FOREIGN_STEP = 20
TOLERANCE = 1e-3


@cache
def references(folder: Path, shards: int) -> tuple[tuple[torch.Tensor, torch.Tensor], Path]:
    """Return plain Trainer's weights, and the disk of a run with the same name and arguments, but other weights."""
    other = SCRIPT.replace("manual_seed(0)", "manual_seed(1)").replace("min_workers=2", "min_workers=1")
    with spot_cluster(folder / f"references{shards}", 1, shards, script=other) as cluster:
        cluster.train_to(FOREIGN_STEP)
        cluster.script = SCRIPT
        return cluster.train_plainly(), cluster.disk(0)


class Trial:
    """Causes faults, and restarts the hosts as the guide says."""

    def __init__(self, cluster: SpotCluster, draw: random.Random, foreign: Path) -> None:
        self._cluster, self._draw = cluster, draw
        cluster.train_to(FIRST_STEP)
        self._hosts = cluster.running()
        self._disks = {
            "empty": None,
            "old": shutil.copytree(cluster.disk(0), cluster.folder / "old"),
            "foreign": foreign,
        }

    def cause(self, fault: str, moment: str, disk: str) -> None:
        cluster, (signal, count, loses_store) = self._cluster, FAULTS[fault]
        victims = self._draw.sample(self._hosts, len(self._hosts))[:count]
        joiner = self._pause(self._draw.choice(self._hosts), moment)
        trained = max(map(cluster.step, self._hosts))
        if loses_store:
            cluster.kill_store()
        cluster.end(victims, signal)
        survivors = set(cluster.running()) - {joiner}
        if signal == SIGTERM and victims != [joiner]:
            assert max(map(cluster.saved_step, victims)) >= trained - 1, "a preempted host has lost steps"
        elif survivors and len(cluster.running()) == 1:
            cluster.allow(trained + 2)  # Without the store, only an exchange shows that a host is lost.
            cluster.until(lambda: max(map(cluster.saved_step, survivors)) >= trained - 1)
        if loses_store:
            cluster.start_store()
        self._restart(victims, disk, is_run_known=bool(survivors) or not loses_store)

    def _pause(self, host: int, moment: str) -> int | None:
        """Pause a process of `host` at `moment`. For a state transfer, restart the host as a joiner, and return it."""
        cluster, shard = self._cluster, self._draw.randrange(self._cluster.case.shards)
        if "transfer" in moment:
            cluster.end([host], SIGKILL)
            self._replace_disk(host, self._draw.choice(["empty", "old"]))
            cluster.start(host)
        cluster.pause(host, moment, 0 if moment == "end of a save" else shard)
        return host if "transfer" in moment else None

    def _replace_disk(self, host: int, disk: str) -> None:
        """Replace a host's disk. Use "old" in place of "empty" if the run would otherwise lose its only checkpoint."""
        has_copy = any(self._cluster.saved_step(other) for other in self._hosts if other != host)
        self._cluster.replace_disk(host, self._disks["old" if disk == "empty" and not has_copy else disk])

    def _restart(self, hosts: list[int], disk: str, is_run_known: bool) -> None:
        """Restart the hosts, the first one with `disk`. `is_run_known` means that the store or a member survived."""
        if not hosts:
            return
        cluster, first = self._cluster, hosts[0]
        if disk == "foreign" and not is_run_known:  # No process could tell which of two checkpoints is the right one.
            disk = "empty"
        if disk != "own":
            self._replace_disk(first, disk)
        errors = cluster.log(first).count("RX0654")
        for host in [first, *sorted(hosts[1:], key=cluster.saved_step, reverse=True)]:
            if not is_run_known and len(hosts) > len(cluster.running()) == 2:
                cluster.train_to()  # A host with a checkpoint must be among the first two.
            cluster.start(host)
        if disk == "foreign":
            cluster.until(lambda: cluster.has_ended(first))
            assert cluster.log(first).count("RX0654") > errors, "the foreign host has ended with another error"
            self._replace_disk(first, "empty")
            cluster.start(first)


def run_seed(folder: Path, seed: int) -> Row:
    """Make one run. Raises AssertionError or TimeoutError if it goes wrong."""
    draw, shards, faults = random.Random(seed), 1 + seed % 2, []
    plain, foreign = references(folder, shards)
    start, members = sum(os.times()[:4]), draw.choice([2, 2, 3])
    with spot_cluster(folder / str(seed), members, shards) as cluster:
        trial = Trial(cluster, draw, foreign)
        for fault in draw.sample(list(FAULTS), FAULTS_PER_RUN):
            if (step := cluster.train_to()) <= LAST_STEP:
                faults.append([fault, draw.choice(MOMENTS), draw.choice(DISKS)])
                print(f"seed {seed}, step {step}:", ", ".join(faults[-1]), "disk", flush=True)
                trial.cause(*faults[-1])
        cluster.train_to()
        hosts = cluster.finish()
        distance = cluster.distance(hosts, plain)
        assert len(hosts) == members, "a host has ended by itself"
        assert distance < TOLERANCE, f"the weights are off by {distance}"
    shutil.rmtree(cluster.folder)
    seconds = round(sum(os.times()[:4]) - start)
    return {"hosts": members, "processes": shards, "faults": faults, "distance": distance, "cpu_seconds": seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--results", type=Path, required=True, help="the file that lists the seeds that have passed")
    arguments = parser.parse_args()
    folder, failed = Path(tempfile.mkdtemp(prefix="chaos-spot-")), []
    for seed in arguments.seeds:
        try:
            Results(arguments.results).measure(partial(run_seed, folder, seed), seed=seed)
        except AssertionError, TimeoutError:
            traceback.print_exc()
            failed.append(seed)
    if failed:
        sys.exit(f"the seeds {failed} have failed; their logs are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
