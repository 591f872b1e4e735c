"""specs/powersgd.relax follows torch's own PowerSGD hook, if both start from the same factors.

DDP compares the annotations of a hook with its own types, so this module doesn't postpone their evaluation.
"""

import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

import relaxc

STEPS, RANK = 30, 4
EXACT_STEPS = 2
"""torch's hook begins with at least this many uncompressed steps."""


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 40), nn.Tanh(), nn.Linear(40, 30), nn.Tanh(), nn.Linear(30, 5)).double()


def backward(model: nn.Module, rank: int, t: int) -> None:
    draw = torch.Generator().manual_seed(1000 * rank + t)
    x, y = (torch.randn(16, width, generator=draw, dtype=torch.float64) for width in (6, 5))
    model.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()


def with_the_hook(factors: dict[str, torch.Tensor], rank: int) -> nn.Module:
    """Return torch's DDP with the hook, whose next step is its first compressed step, and starts from `factors`."""
    model = nn.parallel.DistributedDataParallel(make_model())
    state = hooks.PowerSGDState(None, RANK, start_powerSGD_iter=EXACT_STEPS, min_compression_rate=1)
    names = {parameter: name for name, parameter in model.module.named_parameters()}

    def hook(state: hooks.PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        matrices = [parameter for parameter in bucket.parameters() if parameter.ndim > 1]
        if state.iter == EXACT_STEPS:
            state.q_memory_dict[0] = torch.cat([factors[names[parameter]] for parameter in matrices])
            state.p_memory_dict[0] = torch.empty(sum(RANK * len(p) for p in matrices), dtype=torch.float64)
        return hooks.powerSGD_hook(state, bucket)

    model.register_comm_hook(state, hook)
    for t in range(EXACT_STEPS):
        backward(model, rank, t)
    return model


def compare(rank: int, _workers: int) -> None:
    ours = make_model()
    optimizer = loops.sgd(ours)
    relaxed = relaxc.compile("powersgd").attach(ours, optimizer)
    factors = {key.split("/")[2]: value for key, value in relaxed.state_dict().items() if key.startswith("state/q/")}
    theirs = with_the_hook(factors, rank)
    for model, own_optimizer in ((ours, optimizer), (theirs, loops.sgd(theirs))):
        for t in range(STEPS):
            backward(model, rank, t)
            own_optimizer.step()
    relaxed.detach()
    loops.close(loops.weights(ours), loops.weights(theirs), 1e-9)


@pytest.mark.slow
def test_powersgd_follows_the_hook_of_torch(pool: Pool) -> None:
    pool.run(compare, 3)
