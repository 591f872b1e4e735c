"""Quantized weights and optimizer states of torchao, whose values are not in their own memory."""

from typing import Any

import loops
import pytest
import torch
from pool import Pool
from torch import nn

import relaxc
from relaxc.comm.collectives import decode, encode
from relaxc.elastic.optimizer_states import plain_tensors, without_data
from relaxc.elastic.state_transfer_messages import _copy

pytestmark = pytest.mark.slow


def quantized(seed: int, trained: bool = False) -> nn.Sequential:
    from torchao.quantization import to_nf4  # a slow import, which only these tests need

    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(6, 64), nn.Linear(64, 64, bias=False), nn.Linear(64, 3))
    model[1].weight = nn.Parameter(to_nf4(model[1].weight.detach(), 16, 16), requires_grad=trained)
    model.register_buffer("table", to_nf4(torch.randn(16, 16), 16, 16))
    return model


def frozen_base(rank: int, workers: int, spec: str) -> None:
    from torchao.quantization import to_nf4

    model: Any = quantized(seed=rank)
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    first: Any = quantized(seed=0)
    assert torch.equal(model[1].weight.get_original_weight(), first[1].weight.get_original_weight())
    assert torch.equal(model.table.get_original_weight(), first.table.get_original_weight())
    loops.step(model, optimizer, rank, 0)
    model.table = to_nf4(torch.ones(16, 16), 16, 16)
    with relaxed.consensus(), torch.no_grad():
        output = model(loops.batch(0, 0)[0])
    for other in loops.everywhere([output], workers):
        loops.same(other, [output])
    relaxed.detach()
    assert "NF4Tensor" in loops.refused("RX0463", lambda: loops.attach(spec, quantized(0, trained=True)))


@pytest.mark.parametrize("spec", [loops.CODED, "relax with local_sgd { period = 2 }"])
def test_a_frozen_nf4_weight_becomes_that_of_rank_0(pool: Pool, spec: str) -> None:
    pool.run(frozen_base, 2, spec)


def wrapped(rank: int, _workers: int, seed_by_rank: bool) -> None:
    def make(seed: int) -> Any:
        model = quantized(seed)
        model.register_buffer("edges", (torch.eye(3) * (seed + 1)).to_sparse())
        model.register_buffer("scales", torch.full((3,), seed + 1.0).to(torch.float8_e4m3fn))
        return model

    def values(model: Any) -> list[torch.Tensor]:
        quantized_ones = [tensor.get_original_weight() for tensor in (model[1].weight, model.table)]
        return [*quantized_ones, model.edges.to_dense(), model.scales.float()]

    model = relaxc.DistributedDataParallel(make(rank if seed_by_rank else 0), spec=loops.plan(loops.CODED))
    loops.same(values(model.module), values(make(0)))
    model.broadcast_buffers = False  # torch's forward can't broadcast a sparse buffer
    optimizer = loops.sgd(model)
    for t in range(2):
        loops.step(model, optimizer, rank, t)
    model.module.edges = make(rank).edges
    loops.step(model, loops.sgd(model), rank, 2)  # another optimizer: the plan is attached again
    assert model.module.edges.to_dense()[0, 0] == rank + 1, "each worker keeps its buffers"
    model.detach()


@pytest.mark.parametrize("seed_by_rank", [False, True])
def test_the_wrapper_takes_quantized_and_sparse_tensors(pool: Pool, seed_by_rank: bool) -> None:
    pool.run(wrapped, 2, seed_by_rank)


READS_STATE = "algorithm reads() {\n grad = mean(grad)\n weight = optimizer.exp_avg\n}\nrelax with reads"


def quantized_state(rank: int, _workers: int) -> None:
    from torchao.optim.subclass_8bit import OptimState8bit

    model = nn.Sequential(nn.Linear(6, 128, bias=False), nn.Linear(128, 3, bias=False))
    optimizer = torch.optim.Adam(model.parameters())
    state = OptimState8bit.zeros((128, 6)).copy_(torch.linspace(-1, 1, 768).view(128, 6))
    optimizer.state[model[0].weight] = {"exp_avg": state}
    relaxed = loops.plan(READS_STATE).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    assert torch.equal(model[0].weight, state.dequantize())
    relaxed.detach()
    # A worker that joins gets the state within the object, and not in pieces.
    sent = _copy({"exp_avg": state})
    wanted = state.dequantize()
    state.codes.zero_()
    assert not plain_tensors(sent) and torch.equal(decode(encode(without_data(sent)))["exp_avg"].dequantize(), wanted)


def test_a_quantized_state_of_an_optimizer_is_compared_read_and_sent(pool: Pool) -> None:
    pool.run(quantized_state, 2)
