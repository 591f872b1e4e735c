"""Trains on three hosts while one is killed, a new one joins, and one freezes and thaws.

Each spec also trains without faults. The baseline is DDP, which torchrun restarts from a checkpoint on a shared disk.
"""

import math
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from statistics import mean, median

import torch

import relaxc
from benchmarks.fault_tolerance.trainer import script
from benchmarks.fault_tolerance.trainer.cluster import Cluster, cluster
from benchmarks.publish import ROOT
from benchmarks.support.results import Results, Row
from relaxc.build.runtime_library import load_runtime

RESULTS = Results.beside(__file__)
SPECS, RESTART = ("allreduce", "four_bits", "late_updates"), "torchrun"
PLOTTED = "four_bits"
NETWORK, MICRO_BATCH_SECONDS = "200Mbps, 5ms", 0.1
FAULTS = {"kill": 12, "join": 18, "freeze": 36, "thaw": 44}
"""The step after which each fault happens. Host 0 is killed, host 3 joins, and host 2 freezes and thaws."""
RENDEZVOUS = "is_host=0,last_call_timeout=5,keep_alive_interval=2"
"""The rendezvous options. They restart the workers much sooner than torchrun's defaults of 30 s and 5 s."""


def train(plan: relaxc.Plan | None, min_workers: int = 2) -> None:
    trainer = script.make_trainer(lambda _: MICRO_BATCH_SECONDS * (plan is not None))
    if plan is not None:
        trainer.add_callback(relaxc.ElasticCallback(trainer, os.environ["STORE"], plan, min_workers=min_workers))
    script.train_and_record(trainer)


def restart_with_torchrun(run: Cluster) -> None:
    os.environ.update(TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1", PYTHONPATH=str(ROOT))
    options = (
        f"--nnodes 2:3 --nproc-per-node 1 --max-restarts 9 --rdzv-id job --rdzv-backend c10d "
        f"--rdzv-endpoint {run.store} --rdzv-conf {RENDEZVOUS} "
        f"--local-addr {run.hosts.address(int(os.environ['HOST']))}"
    )
    program = ["-m", script.__name__, str(run.folder), str(MICRO_BATCH_SECONDS)]
    os.execv(sys.executable, [sys.executable, "-m", "torch.distributed.run", *options.split(), *program])


def cause_faults(run: Cluster, worker: Callable[[], None]) -> dict[str, float]:
    """Inject each fault once the run has recovered from the previous one, and return the times of the faults."""
    actions = {
        "kill": (partial(run.signal, 0, signal.SIGKILL), 0),
        "join": (partial(run.start, 3, worker), 1),
        "freeze": (partial(run.signal, 2, signal.SIGSTOP), 3),
        "thaw": (partial(run.signal, 2, signal.SIGCONT), 1),
    }
    times = {}
    for name, (act, host) in actions.items():
        run.until(lambda host=host, name=name: run.step(host) >= FAULTS[name])
        times[name] = time.monotonic()
        act()
    return times


def final_event(run: Cluster, host: int) -> Row:
    run.until(lambda: run.events(host, "loss"))
    return run.events(host, "loss")[0]


def one_host() -> Row:
    """Return the held-out loss and the weights of plain Trainer."""
    with cluster(1, NETWORK) as run:
        run.start(0, partial(train, None))
        return final_event(run, 0)


def distance_from(reference: Row, final: Row) -> float:
    weights, expected = torch.tensor(final["weights"]), torch.tensor(reference["weights"])
    return float(f"{(weights - expected).norm() / expected.norm():.2g}")


def lost_steps(run: Cluster) -> int:
    """Return the steps that host 1 has counted twice, plus the steps that no host has made."""
    own = [event["step"] for event in run.events(1, "step")]
    made = {event["step"] for host in range(4) for event in run.events(host, "step")}
    return len(own) - len(set(own)) + script.STEPS - len(made)


def loss_of_step(events: list[Row]) -> float:
    """Return the loss of a step from the events of all hosts. A sum would count the micro-batches of an abort twice."""
    return round(script.MICRO_BATCHES * mean(loss for event in events for loss in event["losses"]), 3)


def curve(run: Cluster, faults: dict[str, float]) -> Row:
    """Return the times of `faults`, and the time, the number of hosts and the loss of each step of host 1."""
    events = [event for host in range(4) for event in run.events(host, "step")]
    of_steps = [(own, [e for e in events if e["step"] == own["step"]]) for own in run.events(1, "step")]
    start = of_steps[0][0]["time"]
    return {
        "faults": {name: round(at - start, 1) for name, at in faults.items()},
        "seconds": [round(own["time"] - start, 1) for own, _ in of_steps],
        "hosts": [len(same) for _, same in of_steps],
        "losses": [loss_of_step(same) for _, same in of_steps],
    }


def run_with(method: str, has_faults: bool) -> Row:
    load_runtime()
    plan, reference = None if method == RESTART else relaxc.compile(method), one_host()
    with cluster(4, NETWORK) as run:
        worker = partial(train, plan, 2 if has_faults else 3) if plan else partial(restart_with_torchrun, run)
        for host in range(3):
            run.start(host, worker)
        times = cause_faults(run, worker) if has_faults else {}
        final, steps = final_event(run, 1), run.events(1, "step")
        spans = zip(times, pairwise([*times.values(), math.inf]), strict=True)
        return {
            "loss": round(final["loss"], 4),
            "loss_of_one_host": round(reference["loss"], 4),
            "distance": distance_from(reference, final),
            "lost_steps": lost_steps(run),
            "step": round(median(b["time"] - a["time"] for a, b in pairwise(steps)), 2),
            "stalls": {name: run.longest_step(1, *span) for name, span in spans},
            **(curve(run, times) if method == PLOTTED and has_faults else {}),
        }


def measure() -> None:
    for spec in SPECS:
        for has_faults in (False, True):
            RESULTS.measure(partial(run_with, spec, has_faults), spec, method=spec, has_faults=has_faults)
    RESULTS.measure(partial(run_with, RESTART, True), method=RESTART, has_faults=True)
