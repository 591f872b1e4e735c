"""Makes torch.distributed.checkpoint save one replica, and not a mix of all replicas.

torch assumes that a tensor with the same name on several ranks has the same values, and spreads such tensors over the
ranks that write. With local steps or gossip, Adam's two moments would then come from different replicas. A weight with
a nonzero first moment and a second moment of 0 would get a huge update after the resume.
"""
# ruff: noqa: PLC0415 - a failed import only causes a warning

from functools import cache, wraps
from typing import Any

from relaxc.base.log import warn_once
from relaxc.base.patches import patch


@cache
def patch_to_save_first_replica() -> None:
    """Let each later save of this process take a tensor from the lowest rank that has it.

    The change is never undone, since the replicas still differ after `detach()`.
    """
    for patch_save, save in ((_patch_save, "a save"), (_patch_save_in_subprocess, "a save in a subprocess")):
        try:
            patch_save()
        except (ImportError, AttributeError) as error:  # Most scripts never make such a save, so they must go on.
            warn_once(
                f"with this version of torch, {save} of torch.distributed.checkpoint may mix the workers' replicas "
                f"({error}). Give its planner dedup_save_to_lowest_rank=True"
            )


def _patch_save() -> None:
    from torch.distributed.checkpoint import default_planner
    from torch.distributed.checkpoint.planner import SavePlanner

    deduplicate = default_planner.dedup_save_plans  # type: ignore[attr-defined]

    @wraps(deduplicate)
    def keep_lowest_rank(all_plans: Any, *_: Any, **__: Any) -> Any:
        return deduplicate(all_plans, save_to_lowest_rank=True)

    # With `enable_plan_caching`, a later save would reuse the assignment of an earlier one.
    for name, cached in vars(SavePlanner).items():
        if name.startswith("_cached_"):
            cached.clear()
    patch(default_planner, "default_planner.dedup_save_plans", keep_lowest_rank)


def _patch_save_in_subprocess() -> None:
    from torch.distributed.checkpoint import default_planner
    from torch.distributed.checkpoint._async_process_executor import _ProcessBasedAsyncCheckpointExecutor as Executor

    execute_save = Executor.execute_save

    @wraps(execute_save)
    def save_in_other_process(*args: Any, planner: Any = None, **kwargs: Any) -> Any:
        # The checkpoint subprocess is not patched, so set the option on the planner that it receives.
        planner = planner or default_planner.DefaultSavePlanner()
        planner.dedup_save_to_lowest_rank = True
        planner._cached_plans_key = f"{type(planner).__name__} of the first replica"  # noqa: SLF001
        return execute_save(*args, planner=planner, **kwargs)

    patch(Executor, "_ProcessBasedAsyncCheckpointExecutor.execute_save", save_in_other_process)
