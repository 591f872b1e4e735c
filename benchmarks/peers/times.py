"""Measures the step time of each library, with GPT-2's shapes on the emulated accelerator.

benchmarks/steps/timing.py says how the model and the link are scaled down. The other libraries get one process on each
host, as if the processes of a host averaged their gradients at no cost. relaxc is timed with all processes.
"""

import json
import math
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial

import torch

from benchmarks.kinds import specs
from benchmarks.peers.choice import time_choice
from benchmarks.peers.environments import is_separate, python_of
from benchmarks.peers.launch import in_new_process, with_mpi
from benchmarks.peers.settings import NO_EXCHANGE, TIMES, WITHOUT_SPEC, Method, Network, libraries_on, with_spec
from benchmarks.peers.worker import time_library
from benchmarks.steps import timing
from benchmarks.steps.timing import Cluster, on_cluster
from benchmarks.support.accelerator import Accelerated, Layers, gpt2_layers
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.planner.predict.programs import periods
from relaxc.planner.ranking import manifest_of

SLOW_MBIT = 100
"""On such a link an exchange of the whole model takes up to a minute, in which the workers only wait."""
SLOW_DURATION = 200
"""The seconds for which such steps are timed. Two steps of torchft or hivemind can differ by a tenth."""
TIMED_ALONE = ("alone", "powersgd_in_buckets", "relaxc")
"""The libraries whose steps are short on every link. A parallel measurement would distort them."""
LOW_RANK_SCALE = 64
"""The scale for PowerSGD up to 1 Gbit/s. With a smaller model, the headers of its packets would outweigh the data."""
LEAST_STEPS = 6
MOST_PROCESSES = 4
"""The number of processes that fit on two cores, if each one computes for half a second on the emulated accelerator."""


def measure(network: Network, run: int) -> None:
    """Time each method once. On a slow link, the methods that mostly wait run in parallel, each on its own hosts."""
    timed = {setting.timed.name: setting.timed for settings in libraries_on(network).values() for setting in settings}
    methods = [NO_EXCHANGE, *timed.values(), WITHOUT_SPEC, with_spec(network.spec).timed]
    compile_default_plans()
    for method in methods:
        python_of(method.library)  # No installation may run beside a measurement.

    def save(method: Method) -> None:
        key = {"network": network.key, "method": method.name, "number": run}
        TIMES.measure(partial(time_method, method, network), **key)

    waiting = [method for method in methods if mostly_waits(method, network)]
    for method in methods:
        if method not in waiting:
            save(method)
    with ThreadPoolExecutor(len(methods)) as pool:
        list(pool.map(save, waiting))


def mostly_waits(method: Method, network: Network) -> bool:
    return network.cluster.mbit <= SLOW_MBIT and method.library not in TIMED_ALONE


def time_method(method: Method, network: Network) -> Row:
    """Return a row whose `step` has the seconds of a step."""
    cluster, scale = network.cluster, network.scale
    if method == WITHOUT_SPEC:
        return time_default(cluster, scale)
    if method.library == "relaxc":
        return {"step": time_on_all_processes(method.name, cluster, scale)}
    if method.library == "powersgd_in_buckets" and cluster.mbit <= 1000:
        scale = LOW_RANK_SCALE
    cluster = replace(cluster, per_host=1)
    job = {"library": method.library, "options": method.options, "layers": gpt2_layers(scale)}
    job |= {"seconds": cluster.seconds, "scale": scale}
    if is_parallel := mostly_waits(method, network):
        job["duration"] = SLOW_DURATION
    if method.library == "horovod":
        return with_mpi(cluster.hosts, cluster.link(scale), job)
    if is_parallel or is_separate(method.library):  # A thread must not fork workers.
        return in_new_process(method.library, __name__, {"cluster": asdict(cluster), "scale": scale, "job": job})
    return on_cluster(cluster, partial(time_library, **job), scale)


def time_default(cluster: Cluster, scale: int) -> Row:
    """Return the result of `time_choice` under `relaxc run`.

    More than MOST_PROCESSES processes would wait for a core, and relaxc would count that wait as computation. So on a
    larger cluster, fewer processes choose the plan, and all processes then run it.
    """
    small = replace(cluster, per_host=MOST_PROCESSES // cluster.hosts)
    launcher = [sys.executable, "-m", "relaxc", "run", "--"]
    row = in_new_process("relaxc", __name__, {"cluster": asdict(small), "scale": scale}, launcher)
    if small == cluster:
        return row
    return row | {"step": time_on_all_processes(row["chosen"], cluster, scale), "step_of_fewer": row["step"]}


def time_on_all_processes(spec: str, cluster: Cluster, scale: int) -> float:
    """Return the seconds of a step with a spec.

    With more than MOST_PROCESSES processes, the computation and the link are slowed down by one factor, and the time
    of a step is divided by the same factor.
    """
    factor = math.ceil(cluster.hosts * cluster.per_host / MOST_PROCESSES)
    slow = replace(cluster, mbit=cluster.mbit // factor, seconds=cluster.seconds * factor)
    return rounded(time_spec(spec, slow, gpt2_layers(scale), scale) / factor)


def time_spec(spec: str, cluster: Cluster, layers: Layers, scale: int) -> float:
    """Return the mean seconds of a step with a spec, measured over whole periods after the first exchange."""

    def on_worker() -> Row:
        torch.manual_seed(0)
        step = timing.make_step(timing.Method(spec, traced=False), Accelerated(layers, cluster.seconds), scale)
        period = math.lcm(*(each for program in manifest_of(spec).programs for each in periods(program, cluster.hosts)))
        return {"step": timing.mean_seconds(step, period + 2, period * math.ceil(LEAST_STEPS / period))}

    timing.prepare({spec: timing.Method(spec)}, scale)
    return on_cluster(cluster, on_worker, scale)["step"]


def compile_default_plans() -> None:
    """Put the kernels of the default plans into the cache, so that no measurement waits for the compiler."""
    timing.prepare({spec: timing.Method(spec) for spec in specs.DEFAULT}, 1)


def _main(cluster: Row, scale: int, job: Row | None = None) -> Row:
    timing.prepare({}, scale)
    function = partial(time_library, **job) if job else partial(time_choice, Cluster(**cluster), scale)
    return on_cluster(Cluster(**cluster), function, scale)


if __name__ == "__main__":  # in the environment of a library, or under `relaxc run`
    print(json.dumps(_main(**json.loads(sys.argv[1]))))
