"""A loaded checkpoint continues the run or restarts the plan, even with another memory format, dtype or trace."""

from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cases import round_robin
from guarantees import OUTPUTS, TOKENS, WIDTH, WORKERS, batch, cases, distributed, is_asynchronous, steps_of
from log_lines import logged
from pool import Pool
from torch import nn
from trace_orders import without_trace

pytestmark = pytest.mark.every_case
SAVED_STEP, FURTHER_STEPS = 11, 6
WAYS = ("own files", "files of rank 0", "distributed checkpoint")
CHANGES: dict[str, dict[str, Any]] = {
    "channels_last": {"memory_format": torch.channels_last},
    "no trace": {},
    "bfloat16": {"dtype": torch.bfloat16},
    "nothing": {},
}
"""The arguments of `module.to` in the second run."""


class Network(nn.Module):
    """A model whose head is not its last module, so only a trace finds the output layer."""

    def __init__(self) -> None:
        super().__init__()
        torch.default_generator.manual_seed(0)
        self.head, self.embedding = nn.Linear(WIDTH, TOKENS), nn.Embedding(TOKENS, WIDTH)
        self.convolution, self.norm = nn.Conv2d(WIDTH, WIDTH, 2), nn.LayerNorm(WIDTH)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        images = self.embedding(tokens[:, None, None] + torch.arange(4).view(2, 2)).permute(0, 3, 1, 2)
        return self.head(self.norm(self.convolution(images).flatten(1)))[:, :OUTPUTS].float()


def new_run(**conversion: Any) -> tuple[Network, torch.optim.Optimizer]:
    module = Network().to(**conversion)
    return module, torch.optim.AdamW(module.parameters(), lr=1e-3, weight_decay=0)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, spec: str, count: int, first: int = 0) -> None:
    for step in steps_of(spec, count, first):
        tokens, targets = batch(dist.get_rank(), step)
        nn.functional.mse_loss(model(tokens), targets).backward()
        optimizer.step()
        optimizer.zero_grad()


def save(model: Any, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    rank = dist.get_rank()
    torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{rank}.pt")
    dcp.save({f"relaxed{rank}": (model.relaxed.state_dict(),)}, checkpoint_id=folder / "distributed")
    dist.barrier()


def load(model: Any, optimizer: torch.optim.Optimizer, folder: Path, way: str) -> None:
    rank = 0 if way == "files of rank 0" else dist.get_rank()
    weights, of_optimizer = torch.load(folder / f"{rank}.pt")
    model.load_state_dict(weights)
    if way != "distributed checkpoint":
        optimizer.load_state_dict(of_optimizer)
        return
    optimizer.load_state_dict({key: value for key, value in of_optimizer.items() if key != "relaxc"})
    state: dict[str, Any] = {f"relaxed{rank}": None}
    dcp.load(state, checkpoint_id=folder / "distributed")
    model.relaxed.load_state_dict(state[f"relaxed{rank}"][0])


def resume(_rank: int, _workers: int, spec: str, way: str, change: str, folder: Path) -> tuple[float, str]:
    """Return the largest relative distance of a matrix from its value in an uninterrupted run, and the log."""
    first, optimizer = new_run()
    with distributed(first, optimizer, spec) as model:
        train(model, optimizer, spec, SAVED_STEP)
        save(model, optimizer, folder)
        train(model, optimizer, spec, FURTHER_STEPS, SAVED_STEP)
    second, optimizer = new_run(**CHANGES[change])
    with without_trace(change == "no trace"), logged() as lines, distributed(second, optimizer, spec) as model:
        load(model, optimizer, folder, way)
        train(model, optimizer, spec, FURTHER_STEPS, SAVED_STEP)
    matrices = [(a, b) for a, b in zip(first.parameters(), second.parameters(), strict=True) if a.ndim > 1]
    return max(((a - b).norm() / a.norm()).item() for a, b in matrices), "\n".join(lines)


EACH_CHANGE_ONCE = [(way, change) for change, way in round_robin(CHANGES, WAYS)]
VARIANTS = list(dict.fromkeys([*EACH_CHANGE_ONCE, *product(WAYS, CHANGES)]))


@pytest.mark.parametrize(("spec", "way", "change"), cases(VARIANTS))
def test_a_resume_continues_or_restarts(pool: Pool, spec: str, way: str, change: str, tmp_path: Path) -> None:
    (distance, log), (of_rank_1, _) = pool.run(resume, WORKERS, spec, way, change, tmp_path)
    must_continue = way != "files of rank 0" and not CHANGES[change]
    if must_continue and not is_asynchronous(spec):
        assert distance == of_rank_1 == 0, log
    else:
        assert max(distance, of_rank_1) < 0.3, log  # Scrambled weights have a distance of 1.4.
        assert must_continue or "the plan resumes" in log or "the plan starts anew" in log, log
