"""Starts one training on emulated hosts, in the environment of its library."""

import json
import shlex
import subprocess
import sys
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import torch

import relaxc
from benchmarks.peers.environments import python_of
from benchmarks.peers.settings import TASK, WORKERS, Setting
from benchmarks.peers.worker import train
from benchmarks.quality.tasks import TASKS
from benchmarks.support.workers import on_workers
from relaxc.tools.hosts.hosts import Link, linked_hosts, loopback_hosts

ROOT = Path(__file__).parents[2]
SECONDS = 1800
"""A training that takes longer is stuck."""
MPICH = {
    "MPIR_CVAR_NOLOCAL": "1",  # no shared memory between the hosts
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",  # MPICH polls while it waits, which would take the cores from the other hosts
}


def launch(setting: Setting, network: str, steps: int, target: float) -> dict[str, Any]:
    """Return the result of `worker.train`. An empty `network` means loopback."""
    arguments = {"library": setting.library, "options": setting.options, "steps": steps, "target": target}
    python = python_of(setting.library)
    if setting.library == "horovod":
        return with_mpi(python, network, arguments)
    if python == Path(sys.executable):
        return with_fork(network, arguments)
    command = [python, "-m", "benchmarks.peers.launch", network, json.dumps(arguments)]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True, timeout=SECONDS).stdout
    return json.loads(output.splitlines()[-1])


def with_fork(network: str, arguments: dict[str, Any]) -> dict[str, Any]:
    torch.set_num_threads(1)
    task = TASKS[TASK]
    sample = task.sample()  # reads the data once, before the workers are forked
    if spec := arguments["options"].get("spec"):
        cluster = {"model": task.model(), "sample": sample, "network": network, "workers": WORKERS} if network else {}
        arguments = {**arguments, "options": {"plan": relaxc.compile(spec, **cluster)}}
    return on_workers(partial(train, **arguments), WORKERS, network)


def with_mpi(python: Path, network: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Run mpiexec on host 0. It prints a command for each host, in place of logging in there."""
    with linked_hosts(WORKERS, Link.parse(network)) if network else loopback_hosts(WORKERS) as hosts:
        addresses = [hosts.address(index) for index in range(WORKERS)]
        mpiexec = [
            str(python.with_name("mpiexec")),
            "-launcher",
            "manual",
            "-localhost",
            addresses[0],
            "-wdir",
            str(ROOT),
        ]
        worker = [str(python), "-m", "benchmarks.peers.horovod_worker", json.dumps(arguments)]
        environment = {**MPICH, **hosts.rendezvous(0, hosts.free_port()), "FI_TCP_IFACE": hosts.interface}
        command = [*mpiexec, "-hosts", ",".join(addresses), "-n", str(WORKERS), *worker]
        process = hosts.spawn(0, command, env=environment, stdout=subprocess.PIPE)
        for index, line in enumerate(takewhile(lambda line: b"HYDRA_LAUNCH_END" not in line, process.stdout)):
            hosts.spawn(index, shlex.split(line.decode().removeprefix("HYDRA_LAUNCH:")))
        output, _ = process.communicate(timeout=SECONDS)
        if process.returncode:
            raise RuntimeError(f"Horovod failed; its error is printed above\n{output.decode()}")
        return json.loads(output.splitlines()[-1])


if __name__ == "__main__":
    print(json.dumps(with_fork(sys.argv[1], json.loads(sys.argv[2]))))
