"""Makes torch.distributed.checkpoint save one replica, and not a mix of all replicas.

torch assumes that a tensor with the same name on several ranks has the same values, and spreads such tensors over the
ranks that write. With local steps or gossip, Adam's two moments would then come from different replicas. A weight whose
second moment is 0 in one of them would get a huge update after the resume.
"""

from __future__ import annotations

from functools import cache, wraps
from typing import Any

from relaxc.base.patches import patch


@cache
def save_first_replica() -> None:
    """Let each later save of this process take a tensor from the lowest rank that has it.

    The change is never undone, since the replicas still differ after `detach()`.
    """
    from torch.distributed.checkpoint import default_planner
    from torch.distributed.checkpoint._async_process_executor import _ProcessBasedAsyncCheckpointExecutor as Executor

    deduplicate, execute_save = vars(default_planner)["dedup_save_plans"], Executor.execute_save

    @wraps(deduplicate)
    def keep_lowest_rank(all_plans: Any, *_: Any, **__: Any) -> Any:
        return deduplicate(all_plans, save_to_lowest_rank=True)

    @wraps(execute_save)
    def save_in_other_process(*args: Any, planner: Any = None, **kwargs: Any) -> Any:
        # The other process has no patch, but it gets a pickle of the planner.
        planner = planner or default_planner.DefaultSavePlanner()
        planner.dedup_save_to_lowest_rank = True
        return execute_save(*args, planner=planner, **kwargs)

    patch(default_planner, "default_planner.dedup_save_plans", keep_lowest_rank)
    patch(Executor, "_ProcessBasedAsyncCheckpointExecutor.execute_save", save_in_other_process)
