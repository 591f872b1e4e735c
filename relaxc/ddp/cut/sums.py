"""Wraps `dist.all_reduce`, so that local_parts.py can check the script's own sums."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

checks: list[Callable[[torch.Tensor, dist.ProcessGroup, FrameType], None]] = []
"""Each check gets this rank's term, the group and the caller, before the sum."""


def with_checks(all_reduce: Callable[..., Any]) -> Callable[..., Any]:
    """Return an `all_reduce` that calls the `checks` before each sum of floating-point numbers."""

    @wraps(all_reduce)
    def replaced(tensor: Any, op: Any = dist.ReduceOp.SUM, group: Any = None, async_op: bool = False) -> Any:
        if not torch.compiler.is_compiling() and checks and is_script(caller := sys._getframe(1)):  # noqa: SLF001
            over = dist.group.WORLD if group is None else group
            if op == dist.ReduceOp.SUM and isinstance(over, dist.ProcessGroup) and _is_dense_float(tensor):
                for check in checks:
                    check(tensor.detach(), over, caller)
        return all_reduce(tensor, op, group, async_op)

    return replaced


def is_script(frame: FrameType) -> bool:
    """Whether `frame` is outside torch and relaxc. These two use the mesh of each tensor, so they need no check."""
    return frame.f_globals.get("__name__", "").partition(".")[0] not in ("torch", "relaxc")


def _is_dense_float(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.is_floating_point() and tensor.layout == torch.strided
