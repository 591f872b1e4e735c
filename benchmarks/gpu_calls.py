"""Counts what one worker asks of its GPU in a step of GPT-2: launches, copies, and waits of the host.

The counts come from the stand-in for a GPU, which here skips the kernels. The model has the parameters of GPT-2 (124
million), and a loss whose backward pass only fills their gradients. The optimizer does nothing. Start it with:

    python tests/gpu/run.py -m torch.distributed.run --standalone --nproc-per-node 4 benchmarks/gpu_calls.py [gloo|nccl]

The argument is the backend of the process group. Each worker needs about 2 GB of memory.
"""

import sys
from typing import Any

import gpu
import torch
import torch.distributed as dist
from torch import nn

import relaxc

SPEC = "quickstart"
WIDTH, LAYERS, VOCABULARY, POSITIONS = 768, 12, 50257, 1024
WARM_UP = 2
COLUMNS = ("launches", "copies_to_host", "copies_to_device", "host_waits", "nccl_launches")


def gpt2_shapes() -> list[tuple[int, ...]]:
    def linear(inputs: int, outputs: int) -> list[tuple[int, ...]]:
        return [(inputs, outputs), (outputs,)]

    norm: list[tuple[int, ...]] = [(WIDTH,), (WIDTH,)]
    attention = [*linear(WIDTH, 3 * WIDTH), *linear(WIDTH, WIDTH)]
    layer = [*norm, *attention, *norm, *linear(WIDTH, 4 * WIDTH), *linear(4 * WIDTH, WIDTH)]
    return [(VOCABULARY, WIDTH), (POSITIONS, WIDTH), *layer * LAYERS, *norm]


class IdleOptimizer(torch.optim.Optimizer):
    def step(self, closure: Any = None) -> Any:
        """Change nothing, since only the plan's calls count."""


def main(backend: str) -> None:
    dist.init_process_group(backend)
    device = gpu.use_device(dist.get_rank())
    model = nn.ParameterList(torch.zeros(shape, device=device) for shape in gpt2_shapes())
    optimizer = IdleOptimizer(model.parameters(), {"lr": 0.0})
    relaxed = relaxc.compile(SPEC).attach(model, optimizer)
    with gpu.settings(skip_kernels=1):
        for _ in range(WARM_UP + 1):
            with gpu.counting() as counts:
                optimizer.zero_grad()
                torch.autograd.backward(list(model), [torch.zeros((), device=device).expand_as(p) for p in model])
                optimizer.step()
        relaxed.detach()
    if dist.get_rank() == 0:
        print(f"{SPEC}, {dist.get_world_size()} workers, a process group with {backend}")
        print("\n".join(f"{name}: {getattr(counts, name)}" for name in COLUMNS))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "gloo")
