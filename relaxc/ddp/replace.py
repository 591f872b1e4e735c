"""Puts `relaxc.DistributedDataParallel` in the place of torch's class, in a process that `relaxc run` has started."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from relaxc.ddp.optimizers import skip_search_for_older_objects
from relaxc.ddp.wrapper import DistributedDataParallel
from relaxc.log import advise
from relaxc.run_environment import MARKER


def replace_ddp() -> None:
    """Replace the class under both of its names. Called as soon as torch is imported, before any code reads them."""
    for module in (torch.nn.parallel, torch.nn.parallel.distributed):
        module.DistributedDataParallel = DistributedDataParallel  # type: ignore[attr-defined]
    skip_search_for_older_objects()
    register_optimizer_step_pre_hook(_FirstStepCheck())


class _FirstStepCheck:
    """Warns if the workers begin to train without a wrapped model, since the command may run for days before
    `relaxc run` can say so."""

    def __init__(self) -> None:
        self._is_done = False

    def __call__(self, _optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
        if self._is_done or not dist.is_initialized():
            return
        self._is_done = True
        if dist.get_rank() == 0 and MARKER in os.environ and Path(os.environ[MARKER]).exists():
            advise(
                "the script trains without DistributedDataParallel, so the spec of `relaxc run` has no effect. It "
                "doesn't reach fully_shard, FSDP or DeepSpeed. For fully_shard, attach the plan in the script: "
                'relaxc.compile(spec).attach(model, optimizer, group=mesh["replicate"])'
            )
