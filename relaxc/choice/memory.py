"""Measures the memory that a plan could take."""

from __future__ import annotations

import torch

from relaxc.training.setup import memory_check


class MemoryMeter:
    """Measures the memory that stays free at the peak of a step.

    Scripts call `torch.cuda.reset_peak_memory_stats()` when they log, after which torch's peak lacks the activations.
    So the peak is read after each step, and the highest value counts.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._peak = 0

    def after_step(self) -> None:
        if self._device.type == "cuda":
            stats = torch.cuda.memory_stats_as_nested_dict(self._device)  # max_memory_allocated() also sorts all stats
            self._peak = max(self._peak, stats["allocated_bytes"]["all"]["peak"])

    def spare_bytes(self, processes: int) -> int | None:
        """Return the further bytes that this process can allocate, or None if they are unknown.

        On a CPU, it shares the free memory with the other processes of its host. `processes` counts all of them.
        """
        if self._device.type != "cuda":
            available = memory_check.available_bytes()
            return None if available is None else available // processes
        self.after_step()
        free, _ = torch.cuda.mem_get_info(self._device)
        return free + torch.cuda.memory_reserved(self._device) - self._peak
