"""Weights that are sent from their own memory. Peers get the values from before the step."""

from typing import Any

import pytest
import torch
from pool import Pool
from torch import nn

import relaxc
from relaxc.worker.exchange import transfers

ZERO_COPY = "algorithm pair() { step weight += mix(weight, ring) - weight }\nrelax with pair\n"
COPIED = (
    "relax with dpsgd",  # the exchange starts before the step, which changes the weights
    "algorithm pair() { step weight += mix(2 * weight, ring) - weight }\nrelax with pair\n",
    "algorithm pair() { step weight += mix(weight, ring, compress = 8bit) - weight }\nrelax with pair\n",
    "algorithm pair() { step weight += delay(mix(weight, ring) - weight, 1) }\nrelax with pair\n",
    "algorithm pair() { weight += mix(weight, ring) - weight step }\nrelax with pair\n",
)
LARGE = 50_000
SHAPES = {"a": (LARGE,), "b": (5,), "c": (300, 200), "d": (7,)}
DTYPES = {"c": torch.float64}
"""The messages of `a` and `c` are the memory of the weights. `b` and `d` share a message in its own memory."""


def start(rank: int, name: str, t: int) -> torch.Tensor:
    dtype = DTYPES.get(name, torch.float32)
    seed = torch.Generator().manual_seed(1000 * rank + 10 * t + ord(name))
    return torch.randn(SHAPES[name], generator=seed, dtype=dtype)


def mean(all_values: list[torch.Tensor], own: torch.Tensor) -> torch.Tensor:
    """Add up as the kernels do: with mixing weights in the type of arithmetic, in the order of ranks."""
    weight = torch.tensor(1 / len(all_values), dtype=own.dtype)
    total = -torch.zeros_like(own)
    for value in all_values:
        total = total + value * weight
    return own + (total - own)


def average(rank: int, workers: int) -> int:
    model = nn.ParameterDict({n: nn.Parameter(start(rank, n, 0)) for n in SHAPES})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = relaxc.compile(ZERO_COPY).attach(model, optimizer)
    lent, made = [], transfers.zero_copy_send

    def counted(*arguments: Any) -> Any:
        lent.append(arguments)
        return made(*arguments)

    transfers.zero_copy_send = counted
    for t in range(4):
        with torch.no_grad():
            for name, weight in model.items():
                if t == 2:
                    weight.data = start(rank, name, t)  # moves the weight to new memory
                else:
                    weight.copy_(start(rank, name, t))
        sum(weight.sum() for weight in model.values()).backward()
        optimizer.step()
        for name, weight in model.items():
            wanted = mean([start(r, name, t) for r in range(workers)], start(rank, name, t))
            assert torch.equal(weight, wanted), f"{name} after iteration {t}"
    relaxed.detach()
    transfers.zero_copy_send = made
    return len(lent)


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_weights_sent_in_place_are_averaged_like_copies(pool: Pool, workers: int) -> None:
    assert pool.run(average, workers) == [2] * workers


def is_zero_copy(spec: str) -> list[bool]:
    program = relaxc.compile(spec).manifest.bodies[0].program
    assert program is not None
    return [
        fused_kernel.sends_weight_in_place for fused_kernel in program.fused_kernels if fused_kernel.encodes is not None
    ]


def test_a_weight_is_sent_in_place_if_nothing_writes_to_it() -> None:
    assert is_zero_copy(ZERO_COPY) == [True]


@pytest.mark.parametrize("spec", COPIED)
def test_other_weights_are_copied(spec: str) -> None:
    assert not any(is_zero_copy(spec))
