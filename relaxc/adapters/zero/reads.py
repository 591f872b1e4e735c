"""Notices where a script reads ZeRO's partitions, so that relaxc/adapters/cut/local_parts.py warns of it."""

import weakref
from typing import Any

from torch import nn, optim

from relaxc.adapters.cut.local_parts import Copies, WatchedList, watch_attribute, watch_method
from relaxc.adapters.zero.replicas import own_groups

PARTITION_ATTRIBUTES = (
    "averaged_gradients", "fp16_partitioned_groups", "fp16_partitioned_groups_flat", "fp32_partitioned_groups_flat",
    "grad_partitions_flat_buffer", "norm_for_param_grads", "parallel_partitioned_bit16_groups", "params_in_partition",
    "single_partition_of_fp32_groups", "state",
)  # fmt: skip
REMEDY = "use DeepSpeed's `safe_get_full_*` functions, or sum parts of weights over `engine.optimizer.dp_process_group`"
_optimizers = weakref.WeakSet[Any]()


def watch_parameters() -> None:
    for name in ("ds_tensor", "_hp_mapping"):
        watch_attribute(nn.Parameter, name, _copies_of)


def watch_optimizer(engine: Any) -> None:
    for name in PARTITION_ATTRIBUTES:
        watch_attribute(engine.optimizer.__class__, name, _copies_of)
    watch_attribute(engine.basic_optimizer.__class__, "state", _copies_of)
    for optimizer in (engine.optimizer, engine.basic_optimizer):
        _optimizers.add(optimizer)
        watch_method(optimizer.__class__, "state_dict", _copies_of)
    for group in engine.basic_optimizer.param_groups:  # Stages 1 and 2 have put partitions in place of the parameters.
        group["params"] = WatchedList(group["params"], _copies_of)


def _copies_of(owner: Any) -> Copies | None:
    is_other = isinstance(owner, optim.Optimizer) and owner not in _optimizers  # It may have the same class.
    return None if is_other or (groups := own_groups()) is None else Copies(groups.peers.size(), REMEDY)
