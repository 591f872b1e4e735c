"""Marks the tests that need TorchScript, which the newest versions of torch no longer have."""

import pytest
import torch

HAS_TORCHSCRIPT = hasattr(getattr(torch, "jit", None), "script")
needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this version of torch has no torch.jit.script")
