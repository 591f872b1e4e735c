"""Patches safetensors under `relaxc run`, so that a script can still save its optimizer in this format."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from relaxc.base.log import warn_once
from relaxc.base.patches import patch
from relaxc.worker.state.in_optimizer import LazySavedState


def leave_out_plan_state(module: Any) -> None:
    """Let the functions of `safetensors.torch` skip a plan's state, which is not a tensor."""
    for name in ("save", "save_file"):
        patch(module, f"safetensors.{name}", _without_plan_state(getattr(module, name)))


def _without_plan_state(save: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(save)
    def save_tensors(tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(tensors, dict) and any(isinstance(value, LazySavedState) for value in tensors.values()):
            warn_once("safetensors can't store the plan's state, so the plan will restart when you resume")
            tensors = {name: value for name, value in tensors.items() if not isinstance(value, LazySavedState)}
        return save(tensors, *args, **kwargs)

    return save_tensors
