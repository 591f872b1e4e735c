"""One spec of each family, and a training loop for them that runs with or without a real membership."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import torch
import torch.distributed as dist

import relaxc
from relaxc.elastic import agreement

FAMILIES = {
    "exact": "relax gradients",
    "compressed": "relax gradients { compress = quadratic }",
    "delayed": "relax gradients { delay = 1 }",
    "local": "relax with local_sgd { period = 4 }",
    "diloco": "relax with diloco { period = 4, momentum = 0.5 }",
    "streaming": "relax with streaming_diloco { period = 4, late = 2, momentum = 0.5 }",
    "gossip": "relax with choco",
    "asynchronous": "relax with swarm",
}
_stores: list[Any] = []
"""A store has to outlive the task of the worker that holds it."""


def hold_store(rank: int, port: int) -> None:
    """Start the store of a run on worker 0."""
    if rank == 0 and not any(store.port == port for store in _stores):
        _stores[:] = [dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)]


def join(rank: int, workers: int, port: int, run: str = "") -> relaxc.Membership:
    """Replace the group of the pool by a membership, whose store worker 0 holds."""
    if dist.is_initialized():
        dist.destroy_process_group()
    hold_store(rank, port)
    return relaxc.membership(f"127.0.0.1:{port}", min_workers=workers, run=run)


class Training:
    """A model with AdamW and a scheduler, and an attached plan. The data depend on the rank and the iteration.

    If the file `checkpoint` exists, it is loaded before attach.
    """

    def __init__(
        self, family: str, membership: relaxc.Membership | None = None, seed: int = 0, device: str = "cpu",
        checkpoint: Path | None = None, **options: Any,
    ) -> None:  # fmt: skip
        self.model, self.membership, self._device = loops.mlp(seed).to(device), membership, device
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        self.scaler = options.get("scaler") or torch.amp.GradScaler("cpu", enabled=False)
        self._saved = self.model, self.optimizer, self.scheduler, self.scaler
        if checkpoint is not None:
            self.load(checkpoint)
        if membership is not None:
            options |= {"membership": membership, "state": [self.scheduler]}
        with patch.object(agreement, "RETURN_TIME", 0):  # no earlier run can return to the store of a test
            self.relaxed = loops.plan(FAMILIES[family]).attach(self.model, self.optimizer, **options)

    @property
    def rank(self) -> int:
        return dist.get_rank() if self.membership is None else self.membership.rank

    def save(self, file: Path) -> None:
        loops.save(file, *self._saved)

    def load(self, file: Path) -> None:
        loops.load(file, *self._saved)

    def step(self, iteration: int, loss_factor: float = 1.0) -> None:
        x, y = loops.batch(self.rank, iteration)
        self.optimizer.zero_grad()
        torch.default_generator.manual_seed(1000 * self.rank + iteration)  # for the dropout
        loss = loops.loss(self.model, (torch.nn.functional.dropout(x, 0.1).to(self._device), y.to(self._device)))
        self.scaler.scale(loss * loss_factor).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
