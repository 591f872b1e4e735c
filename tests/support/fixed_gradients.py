"""Training with given gradients. They have the same bits on every device, so a difference in the result comes from
relaxc."""

from typing import Any

import torch
from torch import nn

import relaxc

THREE_EXCHANGES = """
algorithm two_late { state size = 0  step
  let own = weight  let average = mean(own, compress = 4bit)
  after 1 { weight += (average - own) / (2 + size) }
  let usual = mean(abs(own), compress = 8bit, feedback = none)
  after 1 { size = usual } }
algorithm gossip { step  let own = weight  let mixed = mix(own, ring, compress = 8bit)
  after 1 { weight += (mixed - own) / 2 } }
relax with gossip for ndim < 2
relax with two_late
"""
"""Each step starts three delayed exchanges: one for the vectors, and two for the matrices."""
SPECS = {
    "bytegrad": "relax gradients { compress = 8bit }",
    "choco": "relax with choco { compress = topk(10%), gamma = 0.3 }",
    "one_bit_adam": "relax with one_bit_adam { warmup = 2 }",
    "topk": "relax gradients { compress = topk(5%) }",
    "stochastic, late": "relax gradients { compress = minmax(4, block = 96, rounding = stochastic), "
    "feedback = worker, delay = 1, compensate = none }",
    "dct": "relax gradients { compress = dct(8, 5) }",
    "modulo": "relax weights { compress = modulo(8bit) }",
    "asynchronous": "algorithm a { step  let q = encode(weight, 8bit)  let own = decode(q)  let heard = mix(q, ring)\n"
    "  after async(max = 1) { weight += (heard - own) / 2 } }\nrelax with a",
    "three exchanges": THREE_EXCHANGES,
    "dense": "relax gradients",
    "lent": "relax weights",
    "three_bits": "three_bits",
    "two_bits": "two_bits",
}
SHAPES = {"a": (33, 37), "b": (1,), "c": (513,), "d": (40, 33), "e": ()}
ITERATIONS = 4


def model_of(shapes: dict[str, tuple[int, ...]]) -> nn.ParameterDict:
    torch.manual_seed(7)
    return nn.ParameterDict({name: nn.Parameter(torch.randn(shape)) for name, shape in shapes.items()})


def plan_of(spec: str, shapes: dict[str, tuple[int, ...]], target: str = "cpu") -> Any:
    return relaxc.compile(spec, model=model_of(shapes), target=target)


def gradient(rank: int, iteration: int, like: torch.Tensor, number: int) -> torch.Tensor:
    draw = torch.Generator().manual_seed(10_000 * rank + 100 * iteration + number)
    return torch.randn(like.shape, generator=draw).to(like.device)


def loss(model: nn.ParameterDict, rank: int, iteration: int) -> torch.Tensor:
    """Return the sum of p * g, whose derivative is the given gradient g on any device."""
    given = [gradient(rank, iteration, p, n) for n, p in enumerate(model.values())]
    return torch.stack([(p * g).sum() for p, g in zip(model.values(), given, strict=True)]).sum()


def backward(model: nn.ParameterDict, rank: int, iteration: int) -> None:
    loss(model, rank, iteration).backward()


def train(
    rank: int, workers: int, spec: str, device: str, shapes: dict[str, tuple[int, ...]], target: str = "cpu"
) -> list[bytes]:
    """Return the bytes of the weights after each iteration, then those of the plan's state.

    The learning rate is a power of two, so a step is rounded only once on any device.
    """
    model = model_of(shapes).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    relaxed = plan_of(spec, shapes, target).attach(model, optimizer)
    found = []
    for iteration in range(ITERATIONS):
        optimizer.zero_grad()
        backward(model, rank, iteration)
        optimizer.step()
        found.append(b"".join(p.detach().cpu().numpy().tobytes() for p in model.values()))
    state = relaxed.state_dict()
    tensors = (v.cpu().flatten() for _, v in sorted(state.items()) if isinstance(v, torch.Tensor))
    found.append(b"".join(tensor.view(torch.uint8).numpy().tobytes() for tensor in tensors))
    relaxed.detach()
    return found
