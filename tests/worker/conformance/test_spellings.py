"""Specs that mean the same compute the same bits and send the same bytes, also with bf16 and missing gradients."""

import loops
import pytest
import torch
from pool import Pool
from torch import nn

pytestmark = pytest.mark.slow

PLAIN = "grad = mean(grad)  m += grad  step  weight -= m"
SPELLINGS = [
    "let raw = grad  let g = mean(raw)  grad = g  m += grad  step  weight -= m",
    "let g = mean(grad)  m += g  grad = g  step  weight -= m",
]


def trained(statements: str, rank: int, clip: bool = False) -> tuple[list[torch.Tensor], int]:
    """The weights and the bytes after steps of two backward passes each."""
    model = nn.ModuleDict({"used": loops.mlp(), "unused": nn.Linear(2, 2)}).bfloat16()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, weight_decay=0.5)
    relaxed = loops.plan(f"algorithm a() {{ state m = 0  {statements} }}\nrelax with a").attach(model, optimizer)
    for iteration in range(3):
        for part in range(2):
            model["used"](loops.batch(rank, 2 * iteration + part)[0].bfloat16()).mean().backward()
        assert model["unused"].weight.grad is None
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        optimizer.zero_grad()
    sent = relaxed.stats()["bytes_sent"]
    relaxed.detach()
    return loops.weights(model), sent


def spellings_agree(rank: int, _workers: int) -> None:
    weights, sent = trained(PLAIN, rank)
    for spelling in SPELLINGS:
        other_weights, other_sent = trained(spelling, rank)
        loops.same(other_weights, weights)
        assert other_sent == sent
    reads_clipped, reads_let = trained(PLAIN, rank, clip=True)[0], trained(SPELLINGS[1], rank, clip=True)[0]
    assert not torch.equal(reads_clipped[0], reads_let[0])


def test_all_spellings_of_the_mean_give_the_same_bits_and_bytes(pool: Pool) -> None:
    pool.run(spellings_agree, 2)
