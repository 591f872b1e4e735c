"""state_dict() of gradient plans holds tensors and plain values. Training resumes with the same bits."""

import io
from typing import Any

import loops
import pytest
import torch
from cases import pairs
from pool import Pool
from torch import nn

BOTH_FEEDBACKS = "relax gradients { compress = quadratic, feedback = both }"


def kit(seed: int = 0) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = loops.mlp(seed)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def through_a_file(value: Any) -> Any:
    """Save and load like a checkpoint of the user. weights_only refuses anything but tensors and plain values."""
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def resumed(rank: int, workers: int, spec: str) -> None:
    model, optimizer = kit()
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    saved = through_a_file(
        {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "relaxed": relaxed.state_dict()}
    )
    assert all(isinstance(v, (torch.Tensor, int, float, str)) for v in saved["relaxed"].values())
    for t in range(4, 8):
        loops.step(model, optimizer, rank, t)
    relaxed.detach()

    other, again = kit(seed=5)
    taken_up = loops.plan(spec).attach(other, again)
    loops.step(other, again, rank, 99)  # loading must discard the state of this step
    other.load_state_dict(saved["model"])
    again.load_state_dict(saved["optimizer"])
    taken_up.load_state_dict(saved["relaxed"])
    for t in range(4, 8):
        loops.step(other, again, rank, t)
    loops.same(loops.weights(other), loops.weights(model))
    loops.same(loops.gradients(other), loops.gradients(model))
    assert "delay" in spec or taken_up.stats()["iterations"] == 8  # A program counts its steps since attach.
    taken_up.detach()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "workers"), pairs([loops.EVERYTHING, loops.LATE, loops.CODED, BOTH_FEEDBACKS, loops.EXACT], (3, 1))
)
def test_resuming_gives_the_same_bits(pool: Pool, spec: str, workers: int) -> None:
    pool.run(resumed, workers, spec)


def before_the_first_result(rank: int, workers: int) -> None:
    """Save at iteration 1 with a delay of 2. The second iteration without a gradient is still to come."""
    model, optimizer = kit()
    relaxed = loops.plan(loops.LATE).attach(model, optimizer)
    start = loops.weights(model)
    loops.step(model, optimizer, rank, 0)
    saved = relaxed.state_dict()
    relaxed.detach()
    taken_up = loops.plan(loops.LATE).attach(model, optimizer)
    taken_up.load_state_dict(saved)
    loops.step(model, optimizer, rank, 1)
    loops.same(loops.weights(model), start)
    wanted = loops.mean_alone(model, workers, lambda m, r: loops.backward(m, r, 0))
    loops.step(model, optimizer, rank, 2)
    loops.close(loops.gradients(model), wanted)
    taken_up.detach()


def test_before_the_first_delayed_gradient(pool: Pool) -> None:
    pool.run(before_the_first_result, 2)


def one_saves(rank: int, workers: int) -> None:
    """Only one worker saves its state. The others are not needed, and the training continues."""
    model, optimizer = kit()
    relaxed = loops.plan(loops.EVERYTHING).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
        if rank == 1:
            relaxed.state_dict()
            relaxed.metrics()
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])
    relaxed.detach()


def test_saving_on_one_worker_only(pool: Pool) -> None:
    pool.run(one_saves, 2)


def copies(rank: int, workers: int) -> None:
    """A saved state does not change while the training continues."""
    model, optimizer = kit()
    relaxed = loops.plan(loops.EVERYTHING).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    saved = relaxed.state_dict()
    before = [v.clone() for v in saved.values() if isinstance(v, torch.Tensor)]
    for t in range(1, 4):
        loops.step(model, optimizer, rank, t)
    loops.same([v for v in saved.values() if isinstance(v, torch.Tensor)], before)
    relaxed.detach()


def test_a_saved_state_is_a_copy(pool: Pool) -> None:
    pool.run(copies, 2)


def refusals(rank: int, workers: int) -> None:
    def state(spec: str, model: nn.Module) -> dict[str, Any]:
        relaxed = loops.attach(spec, model)
        loops.backward(model, rank, 0)
        loops.idle_step(relaxed)
        saved = relaxed.state_dict()
        relaxed.detach()
        return saved

    model = loops.mlp()
    good = state(loops.CODED, model)
    late, exact = state(loops.LATE, model), state(loops.EXACT, model)
    wide = state(loops.CODED, loops.mlp(width=17))
    relaxed = loops.attach(loops.CODED, model)
    relaxed.load_state_dict(good)
    before = relaxed.state_dict()
    cases = {
        "not the state of a plan": {"model": 1},
        "belongs to another spec: it has no residual/": {k: v for k, v in exact.items() if k != "spec"},
        "settings differ: the state has `delay = 2`": late,
        "another model: it has 0.bias[17] where this model has 0.bias[16]": wide,
        "a format that this version of relaxc doesn't know": {**good, "format": 4},
        "another rank's keys": {k.replace(f"rank{rank}", "rank7"): v for k, v in good.items()},
        "does not use": {**good, "residual/elsewhere/rank0": torch.zeros(3)},
    }
    for sentence, bad in cases.items():
        assert sentence in loops.refused("RX0606", lambda bad=bad: relaxed.load_state_dict(bad)), sentence
    after = relaxed.state_dict()
    assert before.keys() == after.keys()
    loops.same(*([s[k] for k in before if isinstance(s[k], torch.Tensor)] for s in (before, after)))
    relaxed.detach()
    bare = loops.attach(loops.EXACT, model)
    assert "settings differ" in loops.refused("RX0606", lambda: bare.load_state_dict(good))
    bare.detach()


def test_a_refused_state_changes_nothing(pool: Pool) -> None:
    pool.run(refusals, 2)
