"""Gives data loading its own state of the global random number generators.

A sampler or a dataset may shuffle with the generator of Python, NumPy or torch. All hosts need the same order, but
the states of these generators differ, since the hosts join at different times and compute different micro-batches.
"""

import random
from typing import Any

import numpy as np
import torch


class DataGenerators:
    """Swaps the global generators of the CPU between the state for data loading and the state for everything else."""

    def __init__(self) -> None:
        self._inactive = _get_states()
        self._is_loading = False

    def begin_epoch(self, seed: int) -> None:
        """Switch to the state for data loading, and seed it."""
        self.switch(is_loading=True)
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002
        torch.default_generator.manual_seed(seed)

    def switch(self, *, is_loading: bool) -> None:
        if is_loading != self._is_loading:
            active = _get_states()
            _set_states(*self._inactive)
            self._inactive, self._is_loading = active, is_loading


def _get_states() -> tuple[Any, Any, torch.Tensor]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002


def _set_states(of_python: Any, of_numpy: Any, of_torch: torch.Tensor) -> None:
    random.setstate(of_python)
    np.random.set_state(of_numpy)  # noqa: NPY002
    torch.set_rng_state(of_torch)
