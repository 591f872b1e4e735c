"""The weights decay as with DDP, or a warning or an error says why not."""

from functools import cache, partial

import pytest
import torch
from guarantees import DDP, RECOMMENDED, TOKENS, WIDTH, WORKERS, cases, distributed, skip_if_lacked, steps_of
from log_lines import warned
from pool import Pool
from torch import nn

from relaxc.errors import ModelError

pytestmark = pytest.mark.every_case
FIRST_STEPS, STEPS, RATE, DECAY = 16, 32, 0.01, 2.0
"""STEPS steps of AdamW leave 52 % of each weight. The FIRST_STEPS aren't measured, since a spec's updates may lag."""


class Lion(torch.optim.Optimizer):
    """Lion without momentum. relaxc recognizes the optimizers of other libraries by the name of their class."""

    def __init__(self, parameters, **settings: float) -> None:
        super().__init__(parameters, settings)

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                p.sub_(p.grad.sign() + group["weight_decay"] * p, alpha=group["lr"] * group.get("d", 1))


class DAdaptLion(Lion):
    """As in Prodigy and D-Adaptation, `lr` is 1, and the optimizer has its own step size `d`."""


KNOWN = {
    "AdamW": partial(torch.optim.AdamW, lr=RATE),
    "Lion": partial(Lion, lr=RATE),
    "SGD": partial(torch.optim.SGD, lr=RATE / 2, momentum=0.5),
    "Muon": partial(torch.optim.Muon, lr=RATE),
    "Adafactor": partial(torch.optim.Adafactor, lr=RATE),
    "stated decay": partial(DAdaptLion, lr=1.0, d=RATE, effective_weight_decay=RATE * DECAY),
}
"""The optimizers under which a recommended spec needs no warning."""
OPTIMIZERS = {"own step size": partial(DAdaptLion, lr=1.0, d=RATE), "Adam": partial(torch.optim.Adam, lr=RATE), **KNOWN}


def decay(_rank: int, _workers: int, spec: str, kind: str) -> tuple[list[float], list[str]]:
    """Train with zero gradients. Return the fraction of each matrix that remains, and the messages about the decay."""
    torch.default_generator.manual_seed(0)
    module = nn.Sequential(nn.Embedding(TOKENS, WIDTH), *(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
    norms = [nn.init.normal_(p).norm().item() for p in module.parameters()]
    optimizer = OPTIMIZERS[kind](module.parameters(), weight_decay=DECAY)
    with warned() as messages, distributed(module, optimizer, spec) as model:
        try:
            for step in steps_of(spec, FIRST_STEPS + STEPS):
                if step == FIRST_STEPS:
                    norms = [p.norm().item() for p in module.parameters()]
                (0 * model(torch.arange(2))).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        except ModelError as error:
            messages.append(str(error))
    remaining = [p.norm().item() / norm for p, norm in zip(module.parameters(), norms, strict=True)]
    return remaining, [message for message in messages if "weight decay" in message or "RX0415" in message]


@cache
def of_ddp(pool: Pool, kind: str) -> list[float]:
    return pool.run(decay, WORKERS, DDP, kind)[0][0]


@pytest.mark.parametrize(("spec", "kind"), cases(list(OPTIMIZERS), list(OPTIMIZERS)[:-1]))
def test_the_weights_decay_as_with_ddp_or_a_warning_says_why_not(pool: Pool, spec: str, kind: str) -> None:
    skip_if_lacked(spec, "weight decay")
    remaining, messages = pool.run(decay, WORKERS, spec, kind)[0]
    assert not (messages and spec in RECOMMENDED and kind in KNOWN), messages
    if messages:
        assert max(remaining) <= 1
    else:
        assert remaining == pytest.approx(of_ddp(pool, kind), abs=0.04)
