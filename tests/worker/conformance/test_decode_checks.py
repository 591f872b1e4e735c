"""Decode checks at run time. Only failed blocks are counted and sent again, and workers that are far apart converge."""

import loops
import pytest
import torch
from cases import short_or_full
from pool import Pool

pytestmark = pytest.mark.slow

SPEC = "algorithm a { step  let q = encode(weight, modulo(8bit, unit = 0.001))  weight += mix(q, complete) - decode(q) }\nrelax with a"
ELEMENTS = 512 * 5 + 100


def moved(rank: int, workers: int) -> None:
    """The weights of rank 0 are far away in one element of block 2 and in all of the short last block."""
    model = torch.nn.ParameterList([torch.zeros(ELEMENTS), torch.zeros(3)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = loops.plan(SPEC).attach(model, optimizer)

    def step() -> dict[str, float]:
        sum(p.sum() for p in model.parameters()).backward()
        optimizer.step()
        optimizer.zero_grad()
        return relaxed.stats()

    stats = step()
    assert stats["resent_blocks"] == 0 and stats["bytes_sent"] - stats["control_bytes"] == stats["predicted_bytes"] > 0
    with torch.no_grad():
        if rank == 0:
            model[0][2 * 512 + 7] = 5.0
            model[0][5 * 512 :] = -3.0
    step()
    stats = step()
    peers = workers - 1
    assert stats["resent_blocks"] == 2 * (peers if rank == 0 else 1)
    again = (512 + 100) * 4 * (peers if rank == 0 else 1)
    assert stats["bytes_sent"] - stats["control_bytes"] == stats["predicted_bytes"] + again
    torch.testing.assert_close(model[0][2 * 512 + 7].item(), 5.0 / workers, rtol=0, atol=0.004)
    torch.testing.assert_close(model[0][-1].item(), -3.0 / workers, rtol=0, atol=0.004)
    relaxed.detach()


@pytest.mark.parametrize("workers", [2, 3, 5])
def test_failed_blocks_are_counted_and_sent_again(pool: Pool, workers: int) -> None:
    pool.run(moved, workers)


def many_rounds(rank: int, workers: int, rounds: int) -> list[torch.Tensor]:
    """Repeatedly move the weights of workers to opposite sides."""
    model = torch.nn.ParameterList([torch.randn(700, dtype=torch.float64)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = loops.plan(SPEC.replace("complete", "random_pairs")).attach(model, optimizer)
    seen = []
    for t in range(rounds):
        thrown = torch.randn(700, dtype=torch.float64, generator=torch.Generator().manual_seed(t))
        with torch.no_grad():
            if t % 20 == 0:
                model[0] += thrown * (1 if rank == 0 else -1 if rank == 1 else 0)
        model[0].sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if t % 100 == 0 or t == rounds - 1:
            seen.append(model[0].detach().clone())
    assert relaxed.stats()["resent_blocks"] > rounds / 20
    relaxed.detach()
    return [tensor.numpy() for tensor in seen]


def test_the_sum_of_the_weights_is_preserved_over_many_rounds(pool: Pool) -> None:
    answers = pool.run(many_rounds, 4, short_or_full(200, 1000))
    totals = [sum(torch.from_numpy(a[n]) for a in answers) for n in range(len(answers[0]))]
    torch.manual_seed(1234)
    first = 4 * torch.randn(700, dtype=torch.float64)
    for total in totals:
        assert (total - first).abs().max() < 1e-10
