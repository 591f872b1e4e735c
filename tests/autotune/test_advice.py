"""A loop that has trained in automatic mode also trains with each `--spec` that its log has named."""

import re
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import SLOW, SLOW_LINK
from log_lines import warned
from pool import Pool
from simulated_link import simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.optim import ZeroRedundancyOptimizer

import relaxc
from relaxc.predict import efficiency

SHIPPED = efficiency.shipped
BOTH = ["four_bits", "late"]
NAMED = {
    "plain": BOTH,
    "no optimizer": ["four_bits"],
    "accumulation": BOTH,
    "two optimizers": BOTH,
    "scaler": BOTH,
    "clamping": BOTH,
    "ASGD": BOTH,
    "LBFGS": ["four_bits"],
    "ZeroRedundancyOptimizer": ["four_bits"],
    "a part of the model": ["four_bits"],
    "join": ["four_bits"],
    "PowerSGD": [],
    "subgroup": ["four_bits"],
    "subgroup with sparse gradients": [],
}
"""The specs that the log names for each loop. "late" stands for a spec with local steps."""


def optimizers_of(model: nn.Module, loop: str) -> list[Any]:
    weights = list(model.parameters())
    return {
        "no optimizer": list,
        "two optimizers": lambda: [torch.optim.AdamW(weights[:2]), torch.optim.SGD(weights[2:])],
        "scaler": lambda: [torch.optim.AdamW(weights, fused=True)],
        "ASGD": lambda: [torch.optim.ASGD(weights)],
        "LBFGS": lambda: [torch.optim.LBFGS(weights, lr=0.01, max_iter=2, tolerance_change=0, tolerance_grad=0)],
        "ZeroRedundancyOptimizer": lambda: [ZeroRedundancyOptimizer(weights, torch.optim.AdamW)],
        "a part of the model": lambda: [torch.optim.SGD(weights[2:])],
    }.get(loop, lambda: [torch.optim.SGD(weights, momentum=0.9)])()


def train(loop: str, spec: str | None, group: Any) -> None:
    module = loops.mlp()
    if "sparse" in loop:
        module[0].table = nn.Embedding(2, 3, sparse=True)
    model = relaxc.DistributedDataParallel(module, spec=spec and loops.plan(spec), process_group=group)
    if loop == "PowerSGD":
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    optimizers, scaler = optimizers_of(model, loop), torch.amp.GradScaler("cpu", enabled=loop == "scaler")

    def compute_gradients() -> float:
        model.zero_grad()
        for number in range(2 if loop == "accumulation" else 1):
            scaler.scale(loops.loss(model, loops.batch(dist.get_rank(), number))).backward()
        return 1.0

    with model.join() if loop == "join" else nullcontext():
        for _ in range(0 if "sparse" in loop else 24):
            if loop == "LBFGS":
                optimizers[0].step(compute_gradients)
                continue
            compute_gradients()
            for optimizer in optimizers:
                scaler.step(optimizer)
            scaler.update()
            if loop == "clamping":
                module[0].weight.detach().clamp_(-0.2, 0.2)
    model.detach()


def follow_advice(rank: int, workers: int, loop: str) -> list[str]:
    group = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][rank % 2] if workers == 4 else None
    with simulated_link("aabb" if workers == 4 else "ab", 10 * SLOW_LINK) as link:
        train(loop, None, group)
        specs = [re.findall(r"`--spec (\w+)`", "\n".join(link.lines))]
        dist.broadcast_object_list(specs)
        for spec in specs[0]:
            with warned() as warnings:
                train(loop, spec, group)
            assert not [line for line in warnings if "no effect" in line]
    return ["late" if spec.startswith("late_") else spec for spec in specs[0]]


@pytest.mark.parametrize("loop", [loop if loop == "no optimizer" else pytest.param(loop, marks=SLOW) for loop in NAMED])
def test_each_spec_that_the_log_names_trains_the_same_loop(pool: Pool, loop: str) -> None:
    assert pool.run(follow_advice, 4 if "subgroup" in loop else 2, loop)[0] == NAMED[loop]


def suggestion_on_a_very_slow_link(rank: int, workers: int) -> list[str]:
    with simulated_link("ab", 60 * SLOW_LINK) as link, patch.object(efficiency, "shipped", SHIPPED):
        train("plain", None, None)
    return re.findall(r"`(.*)` may reach a loss", "\n".join(link.lines))


def test_the_suggestion_names_the_period(pool: Pool) -> None:
    (option,) = pool.run(suggestion_on_a_very_slow_link, 2)[0]
    assert re.fullmatch(r"--spec late_signs --set period=\d+", option)
