"""Measures the time of a step with Horovod, on the same emulated hosts and models as timing.py."""

import json
import shlex
import subprocess
from itertools import takewhile

from benchmarks.papers.bagua.layers import layers_of
from benchmarks.papers.bagua.models import timed_model
from benchmarks.papers.bagua.settings import COMPUTATION, MODELS, WORKERS
from benchmarks.papers.bagua.timing import STEPS, WARM_UP
from benchmarks.support.environments import ROOT, TIMEOUT_SECONDS, python_of
from benchmarks.support.results import Row
from relaxc.tools.hosts.hosts import Link, linked_hosts

ENVIRONMENT = {
    "HOROVOD_CYCLE_TIME": "5",  # in ms; the default of 1 ms would keep both cores busy
    "MPIR_CVAR_NOLOCAL": "1",  # no shared memory between the hosts
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",  # MPICH polls while it waits, which would take the cores from the other hosts
}


def time_horovod(link: str) -> Row:
    """Return the milliseconds of a step for each model and each dtype of the gradients."""
    models = {model: layers_of(*timed_model(model)) for model in MODELS}
    arguments = {"models": models, "computation": COMPUTATION, "warm_up": WARM_UP, "steps": STEPS}
    return json.loads(_with_mpi(link, "-m", f"{__package__}.horovod_worker", json.dumps(arguments)).splitlines()[-1])


def _with_mpi(link: str, *arguments: str) -> bytes:
    """Run Python on each host, and return the output. mpiexec prints a command for each host, which we start there."""
    python = python_of("horovod")
    with linked_hosts(WORKERS, Link.parse(link)) as hosts:
        addresses = [hosts.address(index) for index in range(WORKERS)]
        options = ["-launcher", "manual", "-localhost", addresses[0], "-wdir", str(ROOT), "-hosts", ",".join(addresses)]
        command = [str(python.with_name("mpiexec")), *options, "-n", str(WORKERS), str(python), *arguments]
        environment = ENVIRONMENT | {"FI_TCP_IFACE": hosts.interface}
        process = hosts.spawn(0, command, env=environment, stdout=subprocess.PIPE)
        for index, line in enumerate(takewhile(lambda line: b"HYDRA_LAUNCH_END" not in line, process.stdout)):
            hosts.spawn(index, shlex.split(line.decode().removeprefix("HYDRA_LAUNCH:")))
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        if process.returncode:
            raise RuntimeError(f"Horovod failed; its error is printed above\n{output.decode()}")
        return output
