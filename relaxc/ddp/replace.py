"""Gives torch's class the methods of `relaxc.DistributedDataParallel`, in a process that `relaxc run` has started."""

from __future__ import annotations

import os
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from relaxc.ddp.optimizers import skip_search_for_older_objects
from relaxc.ddp.wrapper import DistributedDataParallel
from relaxc.log import advise
from relaxc.run_environment import MARKER


def replace_ddp() -> None:
    """Overwrite the methods of torch's class. Called as soon as torch is imported."""
    # Binding the name to a subclass instead would change the meaning of `super(DistributedDataParallel, self)`.
    for name, value in vars(DistributedDataParallel).items():
        if name not in ("__module__", "__dict__", "__weakref__"):
            setattr(torch.nn.parallel.DistributedDataParallel, name, value)
    skip_search_for_older_objects()
    register_optimizer_step_post_hook(_check_effect)  # A step with a closure may attach the plan.


def _check_effect(optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
    """Warn of a step without the plan. `relaxc run` itself can warn only when the command ends, perhaps after days."""
    if MARKER not in os.environ or not dist.is_initialized() or dist.get_rank() != 0:
        return
    # torch makes a step with a learning rate of 0 to create the optimizer's state for a checkpoint.
    if any(group.get("lr", 1) for group in optimizer.param_groups):
        advise(
            "the spec of `relaxc run` has no effect so far: an optimizer has stepped, and no forward pass has gone "
            "through DistributedDataParallel with this spec. `relaxc run` doesn't reach fully_shard, FSDP, DeepSpeed, "
            "Megatron, or a script that averages the gradients itself"
        )
