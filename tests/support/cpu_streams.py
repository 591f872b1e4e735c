"""Lets DDP's constructor create its streams without a GPU, whatever the build of torch."""

from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import patch

import torch


def cpu_streams() -> AbstractContextManager[object]:
    """Make `torch.Stream()` return a stream of the CPU, as in a CPU build. A CUDA build would ask the GPU for one."""
    return patch.object(torch, "Stream", partial(torch.Stream, "cpu"))
