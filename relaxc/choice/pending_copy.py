"""Brings a tensor from an accelerator to the host, without waiting for the accelerator."""

from __future__ import annotations

import torch


class PendingCopy:
    """A tensor on its way from its device to the host. `value` is valid once it has arrived."""

    def __init__(self, value: torch.Tensor) -> None:
        self.value = value.to("cpu", non_blocking=True)
        self._event = None if value.is_cpu else torch.accelerator.current_stream(value.device).record_event()

    def has_arrived(self) -> bool:
        return self._event is None or self._event.query()
