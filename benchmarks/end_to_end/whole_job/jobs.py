"""Runs a job with `late_signs` on two emulated hosts: it trains, saves, resumes in new processes, and trains again.

`relaxc predict` profiles the same script, and chooses the period. A launch counts from the moment at which both ranks
have imported their libraries until both have saved. The bytes are those of the busier interface, with all headers.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from functools import cache, partial
from pathlib import Path

from benchmarks.end_to_end.whole_job import script
from benchmarks.support.results import Results, Row
from benchmarks.support.traffic import traffic_of
from relaxc.base.units import TIMES
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts, loopback_hosts

RESULTS = Results.beside(__file__)
HOSTS, STEPS, SPEC = 2, 120, "late_signs"
NETWORKS = {"perceptron": "1Mbps, 20ms", "transformer": "2Mbps, 50ms", "convolutional": "3Mbps, 35ms"}
RELAXC = (sys.executable, "-m", "relaxc")
ROW = re.compile(rf"^ +({SPEC}(?: --set period=\d+)?) +\S+ +(\S+) (m?s) .* (\S+) %", re.MULTILINE)
"""The row of the prediction's table, with the spec, the step and the fraction of DDP's bytes."""


def torchrun(hosts: Hosts, rank: int, *arguments: object) -> list[str]:
    """Return the command that starts the script on a host."""
    place = f"--nnodes={hosts.count}", f"--node-rank={rank}"
    store = f"--master-addr={hosts.address(0)}", f"--master-port={hosts.free_port()}"
    return [sys.executable, "-m", "torch.distributed.run", *place, *store, script.__file__, *map(str, arguments)]


def predict(loop: str, model: str) -> Row:
    """Return the spec with its period, and the predicted seconds and bytes of the job's steps."""
    with tempfile.TemporaryDirectory() as folder, loopback_hosts(1) as hosts:
        command = [*RELAXC, "predict", "--network", NETWORKS[model], "--hosts", str(HOSTS), "--"]
        output = subprocess.check_output([*command, *torchrun(hosts, 0, loop, model, folder, STEPS)], text=True)
    ((spec, step, unit, percent),) = ROW.findall(output)
    of_ddp = sum(parameter.nbytes for parameter in script.MODELS[model]().parameters())
    return {
        "spec": spec,
        "predicted_seconds": round(2 * STEPS * float(step) * TIMES[unit], 2),
        "predicted_bytes": round(2 * STEPS * of_ddp * float(percent) / 100),
    }


def launch(loop: str, model: str, spec: str, folder: str, last_step: int) -> tuple[float, int]:
    """Run the script on new hosts, and return its seconds and bytes."""
    prefix, arguments = [*RELAXC, "run", "--spec", *spec.split(), "--"], (loop, model, folder, last_step)
    with linked_hosts(HOSTS, Link.parse(NETWORKS[model])) as hosts:
        processes = [hosts.spawn(rank, prefix + torchrun(hosts, rank, *arguments)) for rank in range(HOSTS)]
        if any(process.wait() for process in processes):
            raise RuntimeError("a rank failed; its error is printed above")
        sent = max(traffic_of(hosts, rank).sent for rank in range(HOSTS))
    starts, ends = zip(*(json.loads(file.read_text()) for file in Path(folder).glob("times*.json")), strict=True)
    return max(ends) - max(starts), sent


@cache
def build(model: str, spec: str) -> None:
    """Make one step, which builds the runtime and the plan."""
    with tempfile.TemporaryDirectory() as folder:
        launch("plain loop", model, spec, folder, 1)


def run_job(loop: str, model: str) -> Row:
    predicted = predict(loop, model)
    build(model, predicted["spec"])
    with tempfile.TemporaryDirectory() as folder:
        launches = [launch(loop, model, predicted["spec"], folder, last_step) for last_step in (STEPS, 2 * STEPS)]
    return predicted | {"seconds": [round(each, 2) for each, _ in launches], "bytes": [each for _, each in launches]}


def measure() -> None:
    os.environ["OMP_NUM_THREADS"] = "1"  # The hosts share the cores.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed package has its bytecode.
    for model, network in NETWORKS.items():
        for loop in script.LOOPS:
            RESULTS.measure(partial(run_job, loop, model), SPEC, model=model, network=network, loop=loop)
