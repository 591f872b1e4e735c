"""Measures the peak of GPU memory in training, for tests/gpu/test_memory.py and benchmarks/gpu/memory.py.

The model has no activations and the optimizer no states, so the peak shows all that a plan adds. On the mock GPU
relaxc's kernels are launched with their buffers and scratch, but not interpreted.
"""

import gc
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import gpu
import torch
from torch import nn

import relaxc
from relaxc.attach.attached_plan import AttachedPlan
from relaxc.plan.parameters import Parameter

DDP = "DDP"
FULL_STEPS = 3
"""The iterations in which all parameters get a gradient. Later ones keep these gradients, and so take little time."""


class Weights(nn.Module):
    """Parameters without a computation."""

    def __init__(self, parameters: Sequence[Parameter], device: torch.device | str) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(p.shape, device=device) for p in parameters)
        # The roles must be those of the count, since an embedding gets no scales.
        self.embeddings = nn.ModuleList()
        for parameter, weight in zip(parameters, self.weights, strict=True):
            if "embedding" in parameter.roles:
                self.embeddings.append(nn.Embedding(*parameter.shape, device="meta"))
                self.embeddings[-1].weight = weight

    def forward(self, whole: bool) -> torch.Tensor:
        return torch.stack([weight.sum() for weight in (self.weights if whole else [self.weights[-1]])]).sum()


class NoUpdate(torch.optim.Optimizer):
    def step(self, closure: None = None) -> None:
        """Leave the weights as they are."""


def added_bytes(
    rank: int,
    workers: int,
    spec: str,
    parameters: Sequence[Parameter],
    steps: int,
    offload: bool = False,
    **options: Any,
) -> tuple[float, float]:
    """Train with a spec or with DDP, and return the bytes per parameter beyond the weights and their gradients.

    Returns the peak of `torch.cuda.max_memory_allocated()`, and the least memory at the end of a forward pass, where
    a real model has all its activations.
    """
    device = gpu.use_device(rank)
    gc.collect()
    torch.cuda.empty_cache()
    model = Weights(parameters, device)
    optimizer = NoUpdate(model.parameters(), {"lr": 0.1})
    model(True).backward()
    without_plan, at_forward = torch.cuda.memory_allocated(), []
    with ExitStack() as stack:
        if gpu.IS_MOCK:
            stack.enter_context(gpu.settings(skip_kernels=1))
            stack.enter_context(patch("relaxc.worker.setup.kernel_loading._self_test"))
        trained: nn.Module = model
        attached = None
        if spec == DDP:
            trained = nn.parallel.DistributedDataParallel(model, init_sync=False)
        else:
            attached = relaxc.compile(spec, model=model).attach(model, optimizer, offload=offload, **options)
            stack.callback(attached.detach)
        torch.cuda.reset_peak_memory_stats()
        for step in _steps(steps, attached):
            loss = trained(step < FULL_STEPS)
            at_forward.append(torch.cuda.memory_allocated())
            loss.backward()
            optimizer.step()
        peak = torch.cuda.max_memory_allocated()
    elements = sum(p.elements for p in parameters)
    return (peak - without_plan) / elements, (min(at_forward[1:]) - without_plan) / elements


def _steps(steps: int, attached: AttachedPlan | None) -> Iterator[int]:
    """Yield the iterations, and more of them until an asynchronous exchange has been applied."""
    yield from range(steps)
    while attached is not None and attached.stats().get("applied") == 0:
        time.sleep(0.1)
        yield steps
