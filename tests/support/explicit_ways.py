"""Trains one model through the wrapper, and through each way of using `relaxc.Exchange`."""

import copy
from typing import Any

import loops
import torch
import torch.distributed as dist
from torch import nn

import relaxc

WAYS = ("hook", "call", "async")
STEPS, RESUMES_AT = 6, 3


def weights_after(
    way: str, spec: str, dtype: torch.dtype, device: Any, group: Any, resumes: bool
) -> list[torch.Tensor]:
    """Train, and return the weights. With `resumes`, new objects continue from the saved state after some steps."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(16, 32), nn.Linear(32, 160), nn.Tanh(), nn.Linear(160, 16)).to(device, dtype)
    optimizer = torch.optim.SGD(module.parameters(), 0.5)
    exchange, model = start(way, spec, module, group)
    for step in range(STEPS):
        if resumes and step == RESUMES_AT:
            state = copy.deepcopy(exchange.state_dict())
            exchange.close()
            del model
            exchange, model = start(way, spec, module, group)
            exchange.load_state_dict(state)
        draw = torch.Generator().manual_seed(100 * dist.get_rank() + step)
        rows, wanted = torch.randint(16, (8,), generator=draw), torch.randn(8, 16, generator=draw)
        (model(rows.to(device)).float() - wanted.to(device)).square().mean().backward()
        if way == "call":
            exchange.all_reduce(p.grad for p in module.parameters())
        elif way == "async":
            work = exchange.all_reduce([p.grad for p in module.parameters()], async_op=True)
            dist.all_reduce(torch.ones(1, device=device), group=group)  # The script's own call comes in between.
            work.wait()
        optimizer.step()
        optimizer.zero_grad()
    model.detach() if way == "wrapper" else exchange.close()
    return loops.weights(module)


def start(way: str, spec: str, module: nn.Module, group: Any) -> tuple[Any, Any]:
    """Return the exchange, and the model that the loop calls."""
    if way == "wrapper":
        return None, relaxc.DistributedDataParallel(module, spec=loops.plan(spec), process_group=group)
    if way != "hook":
        return relaxc.Exchange(loops.plan(spec), module, group), module
    model = nn.parallel.DistributedDataParallel(module, process_group=group, bucket_cap_mb=0.005)
    model.register_comm_hook(exchange := relaxc.Exchange(loops.plan(spec), model), relaxc.comm_hook)
    return exchange, model


def compare_ways(spec: str, dtype: torch.dtype = torch.float32, device: Any = "cpu", group: Any = None) -> None:
    """Check that each way gives the bits of the wrapper, also after a resume."""
    wanted = weights_after("wrapper", spec, dtype, device, group, resumes=False)
    for way in WAYS:
        loops.same(weights_after(way, spec, dtype, device, group, resumes=True), wanted)
