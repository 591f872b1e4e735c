"""A program reads each real number of an optimizer, and guesses nothing."""

from fractions import Fraction

import loops
import numpy as np
import pytest
import torch
from pool import Pool

OWN_UPDATE = "algorithm a { weight = 0 * mix(weight, ring) + lr + 10 * optimizer.beta1 }\nrelax with a"
IS_ADAPTIVE = "algorithm a { step  weight = 0 * mix(weight, ring) + optimizer.is_adaptive }\nrelax with a"


class Plain(torch.optim.Optimizer):
    """An SGD that isn't torch's class. It keeps a state of this name."""

    def __init__(self, parameters, state: str = "momentum_buffer", **settings) -> None:
        super().__init__(parameters, {"lr": 0.1, **settings})
        self.name = state

    @torch.no_grad()
    def step(self) -> None:
        for weight in self.param_groups[0]["params"]:
            if weight.grad is not None:
                self.state[weight][self.name] = weight.grad.clone()
                weight.sub_(weight.grad, alpha=0.1)


class Container(torch.optim.Optimizer):
    """Steps an optimizer of each kind, and has a parameter group of its own."""

    def __init__(self, parameters, *kinds) -> None:
        super().__init__(parameters := list(parameters), {"lr": 0.1})
        self.optimizers = [kind(parameters[n :: len(kinds)]) for n, kind in enumerate(kinds)]

    def step(self) -> None:
        for optimizer in self.optimizers:
            optimizer.step()


def with_rates(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = Plain(model.parameters(), betas=np.array([0.5, 0.75], np.float32))
    loops.plan(OWN_UPDATE).attach(model, optimizer)
    for kind in (np.float32, np.float16, np.longdouble, np.array, lambda x: np.array([x]), torch.tensor, Fraction):
        optimizer.param_groups[0]["lr"] = kind(0.25)
        loops.step(model, optimizer, rank, 0)
        assert (model[0].weight == 5.25).all(), kind
    optimizer.param_groups[0]["lr"] = "1e-3"
    assert "lr is '1e-3'" in loops.refused("RX0417", lambda: loops.step(model, optimizer, rank, 0))


def test_each_real_number_is_read(pool: Pool) -> None:
    pool.run(with_rates, 2)


def with_unreadable_rates(_rank: int, _workers: int) -> None:
    model = loops.mlp()
    for rate in ("1e-3", [0.1], np.ones(2), torch.ones(2), abs, None):
        optimizer = Plain(model.parameters(), lr=rate, betas=(0.5, 0.5))
        assert "lr" in loops.refused("RX0417", lambda o=optimizer: loops.plan(OWN_UPDATE).attach(model, o))
    loops.plan("late_updates").attach(model, Plain(model.parameters(), lr=None)).detach()


def test_a_rate_that_is_no_number_is_refused(pool: Pool) -> None:
    pool.run(with_unreadable_rates, 2)


def with_other_rates(rank: int, _workers: int) -> str:
    model = loops.mlp()
    optimizer = Plain(model.parameters(), lr=np.float32(1 + rank))
    with pytest.raises(RuntimeError) as caught:
        loops.plan(loops.EXACT).attach(model, optimizer)
    return str(caught.value)


def test_workers_with_different_rates_of_numpy_are_refused(pool: Pool) -> None:
    assert all("lr = 2.0" in message for message in pool.run(with_other_rates, 2))


def adaptive(rank: int, _workers: int) -> None:
    known = [getattr(torch.optim, name) for name in ("AdamW", "NAdam", "RMSprop", "Adagrad", "Adadelta", "Adafactor")]
    known += [type(name, (Plain,), {}) for name in ("PagedLion8bit", "MuonWithAuxAdam", "FusedLAMB", "Normuon", "Soap")]
    known += [lambda parameters: Plain(parameters, "exp_avg_sq")]
    others = [torch.optim.SGD, torch.optim.ASGD, Plain]
    others += [type(name, (Plain,), {}) for name in ("ScalarSGD", "Kronos", "HadamardSGD", "LambdaSGD")]
    known += [lambda parameters: Container(parameters, torch.optim.AdamW, torch.optim.RMSprop)]
    others += [lambda parameters: Container(parameters, torch.optim.SGD, torch.optim.AdamW)]
    for kind in known + others:
        model = loops.mlp()
        relaxed = loops.plan(IS_ADAPTIVE).attach(model, optimizer := kind(model.parameters()))
        for step in range(2):
            loops.step(model, optimizer, rank, step)
        assert (model[0].weight == (kind in known)).all(), kind
        relaxed.detach()


def test_only_a_known_class_or_state_counts_as_adaptive(pool: Pool) -> None:
    pool.run(adaptive, 2)
