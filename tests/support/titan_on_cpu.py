"""Imports torchtitan, which expects a GPU, so that it trains on a CPU. Its parallelism and its loop stay as they are."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
import torch._inductor.lowering
import torchao.quantization  # noqa: F401 - like the modules above, it must see that Triton is absent
from torch.nn.functional import scaled_dot_product_attention

# The test brings its own data, since grain and renderers don't install on Python 3.15.
FOR_DATA = ("grain", "grain.python", "datasets", "datasets.distributed", "renderers", "renderers.configs")
FOR_LOGS = ("tensorboard.compat.proto.summary_pb2", "torch.utils.tensorboard")
TRITON = ("triton", "triton.language")  # for the kernels of experts, which Llama doesn't have
sys.modules.update(dict.fromkeys((*FOR_DATA, *FOR_LOGS, *TRITON), MagicMock()))

import torchtitan.models.llama3  # noqa: E402
import torchtitan.trainer  # noqa: E402, F401
from torchtitan.distributed import utils as distributed  # noqa: E402
from torchtitan.models.common.attention.attention import VarlenInnerAttention  # noqa: E402
from torchtitan.tools import utils  # noqa: E402

sys.modules.update(dict.fromkeys(TRITON))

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


def attention(_self, *tensors, **_):
    """Attend within one document. The kernels of torchtitan need a GPU."""
    return scaled_dot_product_attention(*(each.transpose(0, 1) for each in tensors), is_causal=True).transpose(0, 1)


VarlenInnerAttention._forward_varlen = attention
