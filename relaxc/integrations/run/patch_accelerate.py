"""Patches accelerate under `relaxc run`, so that the run summary finds a straggler in a Trainer script."""

from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from relaxc.autotune.timer import all_timers
from relaxc.base.patches import patch


def time_gather(module: Any) -> None:
    """Time `Accelerator.gather`. Trainer gathers its token counts, and waits there for a rank that is still loading."""
    original = module.Accelerator.gather

    @wraps(original)
    def gather(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        with ExitStack() as stack:
            for timer in all_timers:
                stack.enter_context(timer.blocking())
            return original(*args, **kwargs)

    patch(module.Accelerator, "Accelerator.gather", gather)
