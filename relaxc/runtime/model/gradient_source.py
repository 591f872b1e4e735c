"""The interface through which Python reaches one parameter of the model: its weights and its gradient."""

from __future__ import annotations

from typing import Protocol

import torch
from torch import nn


class GradientSource(Protocol):
    """The Python side of runtime/kernels/gradient_source.h.

    The C++ runtime has two implementations: `AutogradSource`, and `ShardedSource` for a parameter of which this worker
    has a part only. The runtime reads and writes gradients only through a GradientSource.
    """

    @property
    def parameter(self) -> nn.Parameter:
        """The tensor by which the model, the optimizer and the optimizer's state know the parameter."""

    @property
    def local(self) -> torch.Tensor:
        """This worker's part of the parameter. Kernels read and write its memory."""

    @property
    def shape(self) -> list[int]:
        """The shape of the whole parameter."""

    @property
    def offset(self) -> int:
        """The position of the first local element in the whole parameter."""

    grad: torch.Tensor | None
    """The gradient of the local part."""
