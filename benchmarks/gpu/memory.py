"""Measures the GPU memory that DDP and six plans add to a model with the shapes of GPT-2, with and without `offload`.

Without a card this runs on the mock GPU, with torch's own allocator. The mock GPU keeps all of it in CPU memory, so
there the model is a third as wide and has a ninth of the parameters.
"""

import json
import tempfile
from functools import partial
from pathlib import Path

import gpu
import torch
import torch.distributed as dist
from gpu_memory import DDP, FULL_STEPS, added_bytes
from torch.multiprocessing.spawn import spawn

from benchmarks.support.results import Results, Row
from relaxc.compiler import pipeline
from relaxc.plan.parameters import Parameter
from relaxc.predict.traffic import bytes_per_parameter, gpt2_parameters

RESULTS = Results.beside(__file__)
WORKERS = 2
STEPS = {
    DDP: FULL_STEPS,
    "four_bits": FULL_STEPS,
    "relax gradients { compress = 4bit, delay = 1, compensate = none }": FULL_STEPS,
    "relax updates": 18,
    "relax updates { compress = 4bit }": 18,
    "streaming_diloco": 106,
    "swarm": 12,
}
"""The specs, with enough iterations for each parameter to be exchanged."""


def added_by(spec: str, parameters: list[Parameter]) -> dict[str, float]:
    """Return the measured and the predicted bytes per parameter. All workers must call it."""
    train = partial(added_bytes, dist.get_rank(), WORKERS, spec, parameters, STEPS[spec])
    peak, at_forward = train()
    if spec == DDP:
        return {"peak": peak, "least_in_forward": at_forward}
    manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, spec)
    states, in_flight, _saved, _workspace, total = bytes_per_parameter(manifest, parameters, WORKERS)
    return {
        "peak": peak,
        "least_in_forward": at_forward,
        "predicted": total,
        "predicted_states": states,
        "predicted_in_flight": in_flight,
        "peak_with_offload": train(offload=True)[0],
        "predicted_for_gpt2": bytes_per_parameter(manifest, gpt2_parameters(), WORKERS)[-1],
    }


def work(rank: int, spec: str, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=WORKERS)
    width = 256 if gpu.IS_MOCK else 768
    parameters = gpt2_parameters(width=width, tokens=50257 * width // 768, positions=1024 * width // 768)
    row = {
        "device": "stand-in" if gpu.IS_MOCK else torch.cuda.get_device_name(),  # as in the saved results
        "torch": torch.__version__,
        "million_parameters": round(sum(p.elements for p in parameters) / 1e6),
        **{name: round(value, 2) for name, value in added_by(spec, parameters).items()},
    }
    dist.destroy_process_group()
    (folder / f"{rank}.json").write_text(json.dumps(row))


def in_new_processes(spec: str) -> Row:
    """Return the row of rank 0. The workers are not forked, because CUDA doesn't work after a fork."""
    with tempfile.TemporaryDirectory() as folder:
        spawn(work, (spec, Path(folder)), WORKERS)
        return json.loads(Path(folder, "0.json").read_text())


def measure() -> None:
    for spec in STEPS:
        specs = [] if spec == DDP else [spec]
        RESULTS.measure(partial(in_new_processes, spec), *specs, spec=spec)
