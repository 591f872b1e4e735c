"""Removes the loss scale from the gradients whose codec is not scale-invariant, during their exchange.

For example, `signs` decodes to 1 or -1 at any loss scale, and a GradScaler would then divide these signs by its scale.
Such a codec may also decode Inf and NaN to finite values, so the workers report overflows in a separate message.
"""

import torch

from relaxc.errors import ExchangeError
from relaxc.worker.attach_results import Connection, ScheduledPlan


class UnscaledGradients:
    """Unscales these gradients before the gradient exchange, and scales their means after it."""

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._connection = connection
        bodies = (scheduled.manifest.bodies[body] for body in scheduled.schedule.bodies)
        indices = [n for n, body in enumerate(bodies) if body.gradient and body.gradient.exchange.needs_unscaling]
        self._positions = {index: position for position, index in enumerate(indices)}
        """The position of each parameter in `_is_finite`."""
        self._is_finite = torch.ones(len(indices), dtype=torch.bool, device=scheduled.parameters.device)

    def unscale(self, index: int, gradient: torch.Tensor) -> None:
        """Divide the gradient of parameter `index` by the loss scale, if its codec needs that."""
        if index not in self._positions or self._connection.gradients.scale == 1:
            return
        if gradient.dtype == torch.float16:
            message = "the spec's codec needs gradients without the loss scale, and these would underflow in float16"
            raise ExchangeError("RX0614", message, "train in bfloat16, or use a codec such as 8bit")
        self._is_finite[self._positions[index]] = gradient.isfinite().all()
        gradient.div_(self._connection.gradients.scale)

    def rescale(self) -> None:
        """Multiply each mean by the loss scale, or by NaN if a worker's gradient has overflowed. Collective."""
        connection = self._connection
        if not self._positions or connection.gradients.scale == 1:
            return
        with connection.failures.collective(iteration=lambda: connection.gradients.passes, reraise=True):
            by_worker = connection.groups.gather_tensors(self._is_finite.cpu())
        for index, is_finite in zip(self._positions, torch.stack(by_worker).all(0).tolist(), strict=True):
            if (mean := connection.sources[index].grad) is not None:
                mean.mul_(connection.gradients.scale if is_finite else torch.nan)
        self._is_finite.fill_(True)
