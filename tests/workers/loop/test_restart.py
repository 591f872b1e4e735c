"""`Worker.take` and `Worker.restart`, which the layers use, work between any two steps of each family."""

from __future__ import annotations

import loops
import pytest
import torch
from families import FAMILIES
from pool import Pool

from relaxc.training.setup.kernels import KernelFiles
from relaxc.training.setup.steps import check_plan, prepare
from relaxc.training.state.state import InFlight
from relaxc.training.worker.worker import Worker

SPECS = {**FAMILIES, "updates": "late_updates"}
SYNCHRONOUS = [family for family in SPECS if family != "asynchronous"]
STEPS = 9


def trained(rank: int, workers: int, family: str, restarts: bool) -> list[torch.Tensor]:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS[family]).attach(model, optimizer)
    for t in range(STEPS):
        loops.step(model, optimizer, rank, t)
        if restarts:
            state = relaxed._worker.take(InFlight.KEEP)
            shared = [torch.as_tensor(value) for _, value in sorted(state.shared.items())]
            for other in loops.everywhere(shared, workers):
                loops.same(other, shared)
            relaxed._worker.restart(state)
    relaxed.detach()
    return loops.weights(model)


def kept(rank: int, workers: int, family: str) -> None:
    loops.same(trained(rank, workers, family, restarts=True), trained(rank, workers, family, restarts=False))


@pytest.mark.parametrize("family", SYNCHRONOUS)
def test_a_kept_state_has_an_equal_shared_part_and_restarts_with_the_same_bits(pool: Pool, family: str) -> None:
    pool.run(kept, 2, family)


def change_plan(worker: Worker, spec: str) -> None:
    plan = loops.plan(spec)
    running = worker.runner
    files = KernelFiles(plan.manifest, plan.folder, plan.library)
    checked = check_plan(files, worker.training, running.checked.parameters, worker.options)
    connected = worker.connect_plan(checked, prepare(checked, worker.options, running.scheduled.hosts))
    worker.restart(worker.take(InFlight.FINISH), connected)


def finished(rank: int, _workers: int, spec: str, steps: int) -> float:
    """The gradients are 1 and 3 in the steps of the old plan, and 0 afterwards. Return the weight's move per step."""
    model = torch.nn.Linear(64, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(steps + 2):
        if t == steps:
            change_plan(relaxed._worker, "relax with local_sgd { period = 2 }")
        optimizer.zero_grad()
        model(torch.full((64,), (1.0 + 2 * rank) * (t < steps))).backward()
        optimizer.step()
    relaxed.detach()
    return model.weight.mean().item() / steps


@pytest.mark.parametrize("steps", [1, 4, 5])
@pytest.mark.parametrize("family", ["exact", "compressed", "delayed", "local"])
def test_a_plan_that_finishes_after_any_step_loses_no_gradient(pool: Pool, family: str, steps: int) -> None:
    assert pool.run(finished, 2, SPECS[family], steps) == pytest.approx([-2, -2], rel=1e-3)


def back_to_equal_weights(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS["local"]).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    with pytest.raises(AssertionError, match="must average the own weights"):
        change_plan(relaxed._worker, SPECS["exact"])
    relaxed.detach()


def test_own_weights_are_not_given_to_a_plan_that_needs_equal_weights(pool: Pool) -> None:
    pool.run(back_to_equal_weights, 2)
