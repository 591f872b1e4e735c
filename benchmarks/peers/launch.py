"""Starts a measurement in the environment of its library. The measurement prints its result as a last line of JSON."""

import json
import shlex
import subprocess
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from benchmarks.peers.environments import python_of
from benchmarks.support.results import Row
from relaxc.tools.hosts.hosts import Link, linked_hosts

ROOT = Path(__file__).parents[2]
TIMEOUT_SECONDS = 900
"""A measurement that takes longer is stuck."""
MPICH = {
    "MPIR_CVAR_NOLOCAL": "1",  # no shared memory between the hosts
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",  # MPICH polls while it waits, which would take the cores from the other hosts
}


def in_new_process(library: str, module: str, arguments: Row, launcher: Sequence[str] = ()) -> Row:
    """Run a module with `arguments` as its JSON argument, and return its result. `launcher` precedes the command."""
    command = [*launcher, python_of(library), "-m", module, json.dumps(arguments)]
    process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False, timeout=TIMEOUT_SECONDS)
    if process.returncode:
        raise RuntimeError(f"{library} failed; its error is printed above\n{process.stdout}")
    return json.loads(process.stdout.splitlines()[-1])


def with_mpi(count: int, link: str, arguments: Row) -> Row:
    """Run horovod_worker.py on `count` hosts. mpiexec prints each host's command, and this function starts it."""
    python = python_of("horovod")
    with linked_hosts(count, Link.parse(link)) as hosts:
        addresses = [hosts.address(index) for index in range(count)]
        options = ["-launcher", "manual", "-localhost", addresses[0], "-wdir", str(ROOT), "-hosts", ",".join(addresses)]
        worker = [str(python), "-m", "benchmarks.peers.horovod_worker", json.dumps(arguments)]
        environment = {**MPICH, **hosts.rendezvous(0, hosts.free_port()), "FI_TCP_IFACE": hosts.interface}
        command = [str(python.with_name("mpiexec")), *options, "-n", str(count), *worker]
        process = hosts.spawn(0, command, env=environment, stdout=subprocess.PIPE)
        for index, line in enumerate(takewhile(lambda line: b"HYDRA_LAUNCH_END" not in line, process.stdout)):
            hosts.spawn(index, shlex.split(line.decode().removeprefix("HYDRA_LAUNCH:")))
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        if process.returncode:
            raise RuntimeError(f"Horovod failed; its error is printed above\n{output.decode()}")
        return json.loads(output.splitlines()[-1])
