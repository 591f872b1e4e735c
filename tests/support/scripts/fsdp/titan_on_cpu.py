"""Imports torchtitan, which expects a GPU, so that it trains on a CPU. Its parallelism and its loop stay as they are."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
import torch._inductor.lowering
import torchao.quantization  # noqa: F401 - like the modules above, it must see that Triton is absent

TRITON = ("triton", "triton.language")
sys.modules.update(dict.fromkeys(TRITON, MagicMock()))  # for the kernels of experts, which Llama doesn't have

import torchtitan.models.llama3.config_registry  # noqa: E402, F401
from torchtitan.distributed import utils as distributed  # noqa: E402
from torchtitan.models import llama3  # noqa: E402
from torchtitan.models.common.attention import ScaledDotProductAttention  # noqa: E402
from torchtitan.tools import utils  # noqa: E402

for name in TRITON:
    del sys.modules[name]

CPU = SimpleNamespace(
    set_device=lambda _: None, device_count=lambda: 1, current_device=lambda: 0, get_device_name=lambda _: "cpu",
    get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30), memory_stats=lambda _: {},
    reset_peak_memory_stats=lambda: None, empty_cache=lambda: None,
)  # fmt: skip
for module in (module for name, module in sys.modules.items() if name.startswith("torchtitan.")):
    if "device_type" in vars(module):
        module.device_type, module.device_module = "cpu", CPU
utils.get_local_device = lambda: torch.device("cpu")
distributed.set_pg_timeouts = lambda **_: None
llama3.get_attention_config = lambda _: ScaledDotProductAttention.Config()  # FlexAttention has no backward on a CPU
