"""Detects unsupported libraries, whose communication `relaxc run` can't patch, and says what the user can change."""

import traceback
import weakref
from typing import NamedTuple

from torch.optim.optimizer import Optimizer

from relaxc.model.attached_plans import is_attached
from relaxc.model.training_objects import parameters_of


class Unsupported(NamedTuple):
    """Why `relaxc run` has no effect on a script, and what the user can change."""

    reason: str
    remedy: str


FSDP1 = Unsupported(
    "the script trains with the old FullyShardedDataParallel (FSDP1)",
    'change to FSDP2: `fsdp_version: 2` in accelerate, `"version": 2` in the fsdp_config of Trainer, '
    "`strategy=fsdp2` in verl, ModelParallelStrategy in Lightning, or fully_shard in your own code",
)
BY_HAND = Unsupported(
    "no gradient has gone through DistributedDataParallel or the outermost module of fully_shard, so the script "
    "probably exchanges its gradients by hand",
    "delete the script's own exchange, and let DistributedDataParallel average the gradients",
)
OWN_SPEC = Unsupported("the script names a spec itself", "wrap the model in DistributedDataParallel without a spec")
LIBRARIES = {
    "deepspeed": Unsupported(
        "the script trains with DeepSpeed, but ZeRO doesn't shard its model over all ranks",
        "set ZeRO's stage to 1, 2 or 3, without a pipeline or tensor parallelism",
    ),
    "megatron": Unsupported("the script trains with Megatron", "train with a code base that uses DDP, FSDP2 or ZeRO"),
}
"""The packages that exchange gradients themselves, and call the optimizer's step."""

connected_exchanges: weakref.WeakSet[object] = weakref.WeakSet()
"""Each `relaxc.Exchange` of this process that has connected. A script with such an object has its own spec."""


def unsupported_library(optimizer: Optimizer) -> Unsupported | None:
    """Return why `relaxc run` has no effect on the current step of `optimizer`, or None if no reason is known.

    The script may have its own plan, or may train with FSDP1 or one of LIBRARIES. This function reads the call stack
    and not the imported modules, since Trainer imports all installed libraries.
    """
    if connected_exchanges or any(map(is_attached, parameters_of(optimizer))):
        return OWN_SPEC
    for frame, _ in traceback.walk_stack(None):
        if unsupported := LIBRARIES.get(frame.f_globals.get("__name__", "").partition(".")[0]):
            return unsupported
    is_flat = any(hasattr(p, "_is_flat_param") or hasattr(p, "_fsdp_flattened") for p in parameters_of(optimizer))
    return FSDP1 if is_flat else None
