"""Lets torch's `Join` work with a wrapper that has a plan, or may get one. Importing this module patches `Join`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from relaxc.errors import ModelError

if TYPE_CHECKING:
    from torch.nn.parallel import DistributedDataParallel

_INIT_JOIN = Join.__init__


class EndOfJoin(JoinHook):
    """Calls `end` when this process leaves the block of `Join`."""

    def __init__(self, end: Callable[[], None]) -> None:
        self._end = end

    def post_hook(self, is_last_joiner: bool) -> None:
        self._end()


def finish_join_with_ddp(wrapper: Joinable) -> None:
    """Shadow the exchanges of torch's DDP until all processes have run out of batches."""
    join = Join.__new__(Join)
    _INIT_JOIN(join, [wrapper])
    join.__exit__(None, None, None)


def _before_join(init: Callable[..., None]) -> Callable[..., None]:
    """Wrap the constructor of `Join`. A run may change its plan in the constructor, but not within the block."""

    @wraps(init)
    def before(
        join: Join, joinables: list[Any], enable: bool = True, throw_on_early_termination: bool = False, **kwargs: Any
    ) -> None:
        wrappers = [joinable for joinable in joinables if enable and getattr(joinable, "_watched", None) is not None]
        for wrapper in wrappers:
            others = [joinable for joinable in joinables if joinable is not wrapper]
            divides = kwargs.get("divide_by_initial_world_size", True)
            refuse = partial(_refuse_join, others, divides, throw_on_early_termination)
            wrapper._abandon_join()  # noqa: SLF001 - `Join` calls no hook if an exception ends its block
            wrapper._watched.before_join(refuse, bool(others))  # noqa: SLF001
        with_plan = [wrapper for wrapper in wrappers if not wrapper._runs_torch]  # noqa: SLF001
        for joinable in joinables if with_plan else ():
            Joinable.__init__(joinable)  # The plan's join() steps the optimizers, which must not notify `Join`.
        init(join, with_plan or joinables, enable, throw_on_early_termination, **kwargs)

    return before


def _begin_block(join: Join) -> None:
    """Enable the join again: the end of a block with a plan disables it, and a script may reuse its `Join`."""
    join._set_joinable_configs()  # noqa: SLF001
    for joinable in join._joinables if join._enable else ():  # noqa: SLF001
        if not getattr(joinable, "_runs_torch", True):
            # If torch takes over, the ranks with and without batches must agree on whether they exchange buffers.
            cast("DistributedDataParallel", joinable).require_forward_param_sync = True


Join.__init__ = _before_join(_INIT_JOIN)  # type: ignore[method-assign]
Join.__enter__ = _begin_block  # type: ignore[method-assign]


def _refuse_join(others: list[Any], divide_by_initial_world_size: bool, throw_on_early_termination: bool) -> None:
    """Raises ModelError (RX0457) if no plan can serve a `Join` with these other joinables and these options."""
    refuse_join_options(divide_by_initial_world_size, throw_on_early_termination)
    for other in others:
        if not isinstance(other, torch.optim.Optimizer):
            message = f"Join has a {type(other).__name__} beside the model, and a plan shadows only its own model"
            raise ModelError("RX0457", message, "give Join only one model and its optimizers")


def refuse_join_options(divide_by_initial_world_size: bool, throw_on_early_termination: bool) -> None:
    """Raises ModelError (RX0457) unless both options have their default values."""
    if not divide_by_initial_world_size or throw_on_early_termination:
        raise ModelError(
            "RX0457",
            "within join(), a worker without batches counts in each mean and goes on until all have ended",
            "leave divide_by_initial_world_size and throw_on_early_termination at their defaults",
        )
