"""Gradients that are exchanged and then dropped, as a GAN's loop does with those of the discriminator."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import loops
import pytest
import torch
from log_lines import warned
from pool import Pool


def warnings_of(rank: int, workers: int, spec: str, loop: str) -> list[str]:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10) if loop == "skipped" else None
    relaxed = loops.plan(spec).attach(model, optimizer, scaler=scaler)

    def backward(t: int, factor: float = 1.0, before: Any = None) -> None:
        loss = loops.loss(model, loops.batch(rank, t)) * factor
        if before is not None:
            before()
        (scaler.scale(loss) if scaler is not None else loss).backward()

    with warned() as caught:
        for t in range(4):
            if loop == "skipped":  # a step that the GradScaler leaves out
                optimizer.zero_grad()
                backward(t, torch.inf if t == 1 else 1.0)
                scaler.step(optimizer)
                scaler.update()
            elif loop == "accumulated":
                optimizer.zero_grad()
                backward(t)
                backward(t + 10)
                optimizer.step()
            else:
                backward(t, before=lambda: optimizer.zero_grad(set_to_none=loop != "zeroed"))
                optimizer.step()
                with relaxed.no_sync() if loop == "no_sync" else nullcontext():
                    backward(t + 10)  # of another loss, whose gradients in this model are not used
    relaxed.detach()
    return [line for line in caught if "dropped" in line]


@pytest.mark.parametrize("loop", ["dropped", "zeroed"])
def test_a_warning_names_no_sync_once(pool: Pool, loop: str) -> None:
    for found in pool.run(warnings_of, 2, loops.CODED, loop):
        assert len(found) == 1


@pytest.mark.parametrize("loop", ["no_sync", "accumulated", "skipped"])
def test_other_loops_have_no_warning(pool: Pool, loop: str) -> None:
    assert pool.run(warnings_of, 2, loops.CODED, loop) == [[], []]


def test_gradients_that_leave_no_state_in_the_plan_may_be_dropped(pool: Pool) -> None:
    assert pool.run(warnings_of, 2, loops.EXACT, "dropped") == [[], []]
