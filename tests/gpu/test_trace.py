"""A model on a GPU is traced, and its workers can connect again over NCCL."""

import gc
from pathlib import Path

import first_passes
import gpu
import pytest
import torch
from families import FAMILIES
from pool import Pool
from torch import nn
from torch.utils.checkpoint import checkpoint
from trace_orders import by_need
from zero_runs import run

import relaxc
from relaxc.model.trace.graph import Sample
from relaxc.model.trace.tracer import trace_model
from relaxc.plan.manifest import ModelTrace, WeightUse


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
    assert by_need(trace) == ["first", "norm", "last"], trace.failure
    assert torch.cuda.memory_allocated() == allocated and (x + x).sum().item() == 24


def test_llama_on_a_gpu_is_traced() -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=50, **sizes)).cuda()
    tokens = torch.ones(2, 8, dtype=torch.int64, device="cuda")
    with torch.autocast("cuda"):
        trace = trace_model(model, lambda: Sample((tokens,), {"attention_mask": tokens, "labels": tokens}))
    assert len(trace.weights) == len(list(model.parameters())), trace.failure


def train_out_of_order(rank: int, _workers: int, is_traced: bool) -> tuple[list[int], str, list[float]]:
    """Call the layers in the opposite order of their registration. Return the first bucket, transport and weights."""
    device = gpu.use_device(rank)
    torch.manual_seed(0)
    layers = nn.ModuleList(nn.Linear(512, 512, bias=False) for _ in range(2)).to(device)
    optimizer = torch.optim.SGD(layers.parameters(), lr=0.1)
    trace = ModelTrace({"0.weight": WeightUse(0.0), "1.weight": WeightUse(1.0)}) if is_traced else None
    relaxed = relaxc.compile("compress = 8bit", model=layers).attach(layers, optimizer, sample=trace, transport="nccl")
    for _ in range(3):
        layers[0](layers[1](torch.full((1, 512), rank + 1.0, device=device))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    first, transport = relaxed._worker.scheduled.schedule.buckets[0], relaxed.stats()["transport"]
    relaxed.detach()
    return list(first.parameters), transport, [layer.weight.double().sum().item() for layer in layers]


def test_without_a_trace_the_workers_connect_again_over_nccl_with_the_same_bits(pool: Pool) -> None:
    observed, traced = (pool.run(train_out_of_order, 2, is_traced) for is_traced in (False, True))
    assert observed == traced and observed[0][:2] == ([0], "nccl")


def with_other_branches(rank: int, workers: int, family: str) -> None:
    first_passes.with_other_branches(rank, workers, family, gpu.use_nccl())


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize(
    ("family", "workers"), [*((family, 2) for family in FAMILIES), ("compressed", 4), ("diloco", 4)]
)
def test_the_first_pass_changes_the_roles_over_nccl(pool: Pool, family: str, workers: int) -> None:
    pool.run(with_other_branches, workers, family)


def test_the_first_pass_changes_the_roles_under_fsdp2_and_zero(tmp_path: Path) -> None:
    gpu.needs_devices(4)
    (tmp_path / "roles.relax").write_text("relax gradients for output { compress = 8bit }\nrelax gradients")
    cases = [f"{kind}_traced_without_modules" for kind in ("fsdp", "zero2", "zero3")]
    results = run("--spec roles.relax --shards host", *cases, script="roles", folder=tmp_path)
    for found in map(results.get, cases):
        assert [name for name, statement in found["statements"].items() if "output" in statement] == ["a"]
        assert found["log"].count("on 2 workers over NCCL") == 2, found["log"]
