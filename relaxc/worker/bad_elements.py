"""Finds and removes the elements that make the norm of local gradients non-finite, and puts one of them back later."""

import math
from collections.abc import Iterable, Mapping
from functools import reduce
from typing import NamedTuple

import numpy as np
import torch

from relaxc.base.torch_compat.tensors import multiply_each, norm_of_each

INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
LARGEST_ELEMENT = 2.0**64
"""The square of an element of this size overflows in f32."""
KINDS = (0.0, -1.0, 1.0, -math.inf, math.inf, math.nan)
"""The kinds of bad elements, as multiples of the largest finite number. A loop may clip some kinds, and skip others.
Kind 0 says that the element is in another shard or optimizer of the worker."""

Gradients = Mapping[int, torch.Tensor]
"""Gradients by the indices of their parameters."""


class BadElement(NamedTuple):
    """An index into KINDS, the index of a parameter, and a flat index. The larger of two is of the worse kind."""

    kind: int = 0
    parameter: int = 0
    element: int = 0

    def write(self, gradients: Gradients, erases: bool = False) -> None:
        """Write the bad value, or 0 if `erases`. If its parameter has no gradient, the first gradient gets it."""
        has_gradient = self.parameter in gradients
        gradient = gradients[self.parameter] if has_gradient else next(iter(gradients.values()))
        if self.kind:
            view = gradient[np.unravel_index(self.element if has_gradient else 0, gradient.shape)]
            view.fill_(0 if erases else KINDS[self.kind] * torch.finfo(view.dtype).max)


def kind_of(value: float) -> int:
    """Return the index into KINDS for a bad value."""
    return KINDS.index(math.nan) if math.isnan(value) else 1 + 2 * math.isinf(value) + (value > 0)


def remove_bad_elements(gradients: Gradients, limit: float, was_bad: bool) -> tuple[BadElement | None, float]:
    """If the norm isn't finite, set the bad elements to zero, or all if the others reach `limit`.

    The limit also holds if an earlier pass of the step `was_bad`. Returns the worst element, and the norm of what
    remains. This waits for the device.
    """
    worst, norm = None, float(_norm(gradients.values(), 2))
    if not math.isfinite(norm):
        peaks = torch.stack([gradient.abs().max() for gradient in gradients.values()])
        parameter = list(gradients)[peaks.argmax()]  # NaN counts as the largest.
        element = int(gradients[parameter].abs().argmax())
        worst = BadElement(kind_of(float(gradients[parameter].flatten()[element])), parameter, element)
        for gradient, peak in zip(gradients.values(), peaks.tolist(), strict=True):
            if not peak < LARGEST_ELEMENT:
                gradient.masked_fill_(~(gradient.abs() < LARGEST_ELEMENT), 0)
        norm = float(_norm(gradients.values(), 2))
    if norm < limit or not (worst or was_bad):
        return worst, norm
    for gradient in gradients.values():
        gradient.zero_()
    return worst, 0.0


def bad_peak(gradients: Gradients) -> torch.Tensor:
    """Return the largest magnitude if the norm isn't finite, or else 0. Nothing waits for a GPU."""
    norm = _norm(gradients.values(), 2)
    if norm.is_cpu and norm.isfinite():  # saves a pass over the gradients
        return norm.zero_()
    return _norm(gradients.values(), math.inf).masked_fill(norm.isfinite(), 0)


def zero_unless_finite(
    gradients: Gradients, removed: torch.Tensor | None, peak: torch.Tensor | None = None
) -> torch.Tensor:
    """Set all elements to zero if their norm isn't finite in this pass, or wasn't in an earlier pass of the step.

    Returns the largest `bad_peak` of these passes. `removed` is the result for the previous pass, and `peak` replaces
    the `bad_peak` of this one. Nothing waits for the device.
    """
    peak = bad_peak(gradients) if peak is None else peak
    peak = peak if removed is None else torch.maximum(peak, removed)
    for part in _by_dtype(gradients.values()):
        integer = INTEGERS[part[0].itemsize]  # as a float, NaN times zero would be NaN
        multiply_each([gradient.view(integer) for gradient in part], (peak == 0).to(integer))
    return peak


def _norm(gradients: Iterable[torch.Tensor], order: float) -> torch.Tensor:
    """Return the largest of the norms of each dtype."""
    norms: list[torch.Tensor] = [torch.stack(norm_of_each(part, order)).norm(order) for part in _by_dtype(gradients)]
    return reduce(torch.maximum, norms)


def _by_dtype(gradients: Iterable[torch.Tensor]) -> Iterable[list[torch.Tensor]]:
    parts: dict[torch.dtype, list[torch.Tensor]] = {}
    for gradient in gradients:
        parts.setdefault(gradient.dtype, []).append(gradient)
    return parts.values()
