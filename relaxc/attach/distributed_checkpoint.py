"""Makes torch.distributed.checkpoint save one replica, and not a mix of all replicas.

torch assumes that a tensor with the same name on several ranks has the same values, and spreads such tensors over the
ranks that write. With local steps or gossip, Adam's two moments would then come from different replicas. A weight with
a nonzero first moment and a second moment of 0 would get a huge update after the resume.
"""

from __future__ import annotations

from functools import cache, wraps
from typing import Any

from relaxc.base.patches import patch


@cache
def patch_to_save_first_replica() -> None:
    """Let each later save of this process take a tensor from the lowest rank that has it.

    The change is never undone, since the replicas still differ after `detach()`.
    """
    from torch.distributed.checkpoint import default_planner
    from torch.distributed.checkpoint._async_process_executor import _ProcessBasedAsyncCheckpointExecutor as Executor
    from torch.distributed.checkpoint.planner import SavePlanner

    deduplicate, execute_save = default_planner.dedup_save_plans, Executor.execute_save  # type: ignore[attr-defined]

    @wraps(deduplicate)
    def keep_lowest_rank(all_plans: Any, *_: Any, **__: Any) -> Any:
        return deduplicate(all_plans, save_to_lowest_rank=True)

    @wraps(execute_save)
    def save_in_other_process(*args: Any, planner: Any = None, **kwargs: Any) -> Any:
        # The checkpoint subprocess is not patched, so set the option on the planner that it receives.
        planner = planner or default_planner.DefaultSavePlanner()
        planner.dedup_save_to_lowest_rank = True
        planner._cached_plans_key = f"{type(planner).__name__} of the first replica"  # noqa: SLF001
        return execute_save(*args, planner=planner, **kwargs)

    # With `enable_plan_caching`, a later save would reuse the assignment of an earlier one.
    for name, cached in vars(SavePlanner).items():
        if name.startswith("_cached_"):
            cached.clear()
    patch(default_planner, "default_planner.dedup_save_plans", keep_lowest_rank)
    patch(Executor, "_ProcessBasedAsyncCheckpointExecutor.execute_save", save_in_other_process)
