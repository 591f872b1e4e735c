"""The GPU memory that DDP and six plans add to a model with the shapes of GPT-2, with and without `offload`.

    python tests/gpu/run.py benchmarks/memory.py

Without a card this runs on the stand-in, with torch's own allocator. The stand-in keeps all of it in host memory, so
there the model is a third as wide and has a ninth of the parameters. The table is also written to memory.md.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import spawn

from relaxc import pipeline
from relaxc.planner.cost.memory_text import bytes_per_parameter, gpt2_parameters
from relaxc.protocol.parameters import Parameter

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "support"))
import gpu
from gpu_memory import DDP, FULL_STEPS, added_bytes

WORKERS = 2
PLANS = {
    "DDP": (DDP, FULL_STEPS),
    "`quickstart`": ("quickstart", FULL_STEPS),
    "4 bits, delay 1": ("relax gradients { compress = 4bit, delay = 1, compensate = none }", FULL_STEPS),
    "`relax updates`": ("relax updates", 52),
    "the same, 4 bits": ("relax updates { compress = 4bit }", 52),
    "`streaming_diloco`": ("streaming_diloco", 106),
    "`swarm`": ("swarm", 12),
}
"""The spec of each column, and enough iterations for each parameter to be exchanged."""
TOLERANCE, WITH_OFFLOAD = 0.1, 0.5
"""The targets: the largest relative error of the count, and the most bytes per parameter with `offload`."""


def measure(spec: str, steps: int, rank: int, parameters: list[Parameter]) -> dict[str, float]:
    """Return one column of the table. Collective."""
    peak, at_forward = added_bytes(rank, WORKERS, spec, parameters, steps)
    column = {"measured peak": peak, "least in a forward pass": at_forward}
    if spec != DDP:
        manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, spec)
        states, in_flight, _saved, _workspace, total = bytes_per_parameter(manifest, parameters, WORKERS)
        column |= {
            "`explain`: total": total,
            "`explain`: states and residuals": states,
            "`explain`: in flight": in_flight,
        }
        column["measured peak with `offload`"] = added_bytes(rank, WORKERS, spec, parameters, steps, offload=True)[0]
        column["`explain`: total for GPT-2 itself"] = bytes_per_parameter(manifest, gpt2_parameters(), WORKERS)[-1]
    return column


def table(columns: dict[str, dict[str, float]]) -> str:
    rows = [["bytes per parameter", *columns], ["---"] * (len(columns) + 1)]
    cells = [{row: f"{value:.2f}" for row, value in column.items()} for column in columns.values()]
    rows += [[row, *(column.get(row, "") for column in cells)] for row in max(cells, key=len)]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def reaches_targets(column: dict[str, float]) -> bool:
    peak = column["measured peak"]
    is_counted = abs(column.get("`explain`: total", peak) - peak) <= TOLERANCE * peak
    return is_counted and column.get("measured peak with `offload`", 0) <= WITH_OFFLOAD


def work(rank: int, store: str, width: int, output: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=WORKERS)
    parameters, columns = gpt2_parameters(width=width, tokens=50257 * width // 768, positions=1024 * width // 768), {}
    for name, (spec, steps) in PLANS.items():
        columns[name] = measure(spec, steps, rank, parameters)
        if rank == 0:
            print(f"{name}: {columns[name]['measured peak']:.2f}", file=sys.stderr, flush=True)
    dist.destroy_process_group()
    if rank == 0:
        millions = sum(p.elements for p in parameters) / 1e6
        where = "the stand-in, without the arithmetic of kernels" if gpu.IS_STAND_IN else torch.cuda.get_device_name()
        title = f"{millions:.0f} million f32 parameters, {WORKERS} workers, torch {torch.__version__}, on {where}."
        output.write_text(f"# GPU memory\n\nWritten by `memory.py`. {title}\n\n{table(columns)}")
        print(output.read_text())
        if missed := [name for name, column in columns.items() if not reaches_targets(column)]:
            sys.exit(f"targets missed by: {', '.join(missed)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--width", type=int, default=256 if gpu.IS_STAND_IN else 768, help="768 is GPT-2")
    parser.add_argument("--output", type=Path, default=Path(__file__).with_suffix(".md"))
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        spawn(work, (f"{folder}/store", arguments.width, arguments.output), WORKERS)


if __name__ == "__main__":
    main()
