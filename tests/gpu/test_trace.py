"""A model on a GPU is traced in a forked process, which can't use the GPU."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from relaxc.trace.graph import Sample
from relaxc.trace.tracer import trace_model


class UsesItsDevice(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.last, self.norm, self.first = nn.Linear(4, 4), nn.SyncBatchNorm(4), nn.Linear(4, 4)
        self.constant = torch.ones(4, device="cuda")

    @torch.autocast("cuda", torch.float16)
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x[:2].cuda() + self.constant + torch.ones(4, device=x.device)
        with torch.autocast("cuda", torch.bfloat16):
            return self.last(self.norm(checkpoint(self.first, x, use_reentrant=False)))


def test_a_model_on_a_gpu_is_traced() -> None:
    model, x = UsesItsDevice().cuda(), torch.ones(3, 4, device="cuda")
    gc.collect()  # Otherwise the tensors of an earlier test could be freed during the trace.
    allocated = torch.cuda.memory_allocated()
    with torch.autocast("cuda"):
        trace = trace_model(model, lambda: Sample((x,)))
    assert [use.module for use in trace.weights.values()][::2] == ["first", "norm", "last"], trace.failure
    assert torch.cuda.memory_allocated() == allocated and (x + x).sum().item() == 24


@pytest.mark.slow
def test_llama_on_a_gpu_is_traced() -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=50, **sizes)).cuda()
    tokens = torch.ones(2, 8, dtype=torch.int64, device="cuda")
    with torch.autocast("cuda"):
        trace = trace_model(model, lambda: Sample((tokens,), {"attention_mask": tokens, "labels": tokens}))
    assert len(trace.weights) == len(list(model.parameters())), trace.failure
