"""A GPT-2 of transformers with random weights, whose blocks are compiled and sharded."""

from importlib.util import find_spec

import loops
import pytest
import sharded
import torch
from pool import Pool
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.skipif(find_spec("transformers") is None, reason="no package `transformers`")


def train(mesh: DeviceMesh, spec: str | None, backend: str) -> list[torch.Tensor]:
    """Train with the plan of `spec`, or with PyTorch's HSDP."""
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=50, n_embd=32, n_layer=2, n_head=2, n_positions=16, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0,
        bos_token_id=1, eos_token_id=1,
    )  # fmt: skip
    model: nn.Module = GPT2LMHeadModel(config)
    of_fsdp = mesh if spec is None else mesh["shard"]
    for block in model.transformer.h:
        block.compile(backend=backend)
        fully_shard(block, mesh=of_fsdp)
    fully_shard(model, mesh=of_fsdp)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    relaxed = None if spec is None else loops.plan(spec).attach(model, optimizer, group=mesh["replicate"])
    draw = torch.Generator().manual_seed(mesh.get_rank())
    for _ in range(3):
        tokens = torch.randint(50, (2, 16), generator=draw)
        optimizer.zero_grad()
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
    if relaxed is not None:
        relaxed.detach()
    return sharded.full_weights(model)


def compare_with_hsdp(_rank: int, _workers: int, backend: str) -> None:
    mesh = sharded.make_mesh()
    loops.same(train(mesh, "relax gradients", backend), train(mesh, None, backend))
    assert all(bool(weight.isfinite().all()) for weight in train(mesh, "four_bits", backend))


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["aot_eager", "inductor"])
def test_compiled_blocks(pool: Pool, backend: str) -> None:
    pool.run(compare_with_hsdp, 4, backend)
