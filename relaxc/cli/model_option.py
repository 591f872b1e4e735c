"""Loads the model that `--model package.module:factory` names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from relaxc.errors import BuildError, ModelError, UsageError
from relaxc.user_code import describe, import_object

if TYPE_CHECKING:
    from torch import nn


def load_model(option: str) -> nn.Module:
    """Import the object in `option`, and call it if it is not a model itself.

    Raises UsageError for another form of `option`, BuildError (RX0502) without torch, and ModelError (RX0420) if the
    user's code fails, with its line, or returns something else than a model.
    """
    module_name, colon, name = option.partition(":")
    if not colon or not module_name or not name:
        raise UsageError(f"--model takes package.module:factory, but got {option!r}")
    try:
        import torch
    except ImportError as error:
        raise BuildError("RX0502", "torch is not installed", "pip install torch, or compile without --model") from error
    model = _call_factory(option)
    if not isinstance(model, torch.nn.Module):
        raise ModelError(
            "RX0420", f"{option} gives a {type(model).__name__}, not a torch.nn.Module", "return the model"
        )
    return model


def _call_factory(option: str) -> Any:
    import torch

    try:
        factory = import_object(option)
        is_model = isinstance(factory, torch.nn.Module)  # a model can be called, too
        return factory() if callable(factory) and not is_model else factory
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0420", f"{option} failed: {describe(error)}",
            "see that it can be imported and called without arguments",
        ) from error  # fmt: skip
