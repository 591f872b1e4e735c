"""Measures the peak memory of a rank of a sharded model of 100 MB with AdamW, with a plan and with PyTorch's HSDP."""

from functools import partial
from pathlib import Path

from benchmarks.step_time.networks.sharded_step_time import HOSTS, HSDP, SHARDS, device_mesh, sharded_step
from benchmarks.support.results import Results, Row
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)


def megabytes(field: str) -> float:
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1000


def peak(spec: str) -> Row:
    """Return the peak on top of the process without a model, after the first steps have created all states."""
    mesh = device_mesh()
    sharded_step(HSDP, mesh, layers=1, width=64, adam=True)()  # loads all libraries
    before = megabytes("VmRSS")
    step = sharded_step(spec, mesh, layers=24, width=1024, adam=True)
    for _ in range(3):
        step()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    for _ in range(3):
        step()
    return {"megabytes": round(megabytes("VmHWM") - before)}


def measure() -> None:
    for spec in (HSDP, "relax gradients"):
        RESULTS.measure(partial(on_workers, partial(peak, spec), HOSTS * SHARDS), spec=spec)
