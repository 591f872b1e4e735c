"""state_dict() of programs. Training resumes with the same bits, and on another number of workers by the stated
rule."""

import copy
import io
from typing import Any

import loops
import pytest
import torch
from cases import pairs, some_of
from matrix_specs import MATRIX_SPECS
from pool import Pool
from torch import nn

import relaxc

SPECS = {
    "ahead": "relax with dpsgd",
    "adapt": "relax with dpsgd_atc { topology = random_pairs }",
    "choco": "relax with choco { compress = qsgd(4) }",
    "late": "relax weights { every = 3, delay = 2 }",
    "compensated delay": "relax gradients { compress = 8bit, delay = 2 }",
    "partly late": loops.partly_late("0.*"),
    "rising momentum": "relax updates { every = staggered(2), delay = 1 }",
    "followed": "relax with moniqua { compress = modulo(8bit, unit = auto) }",
    "momentum": "relax momentum { warmup = 3, compress = 1bit }",
    "streaming": """
algorithm streaming(period = 3, late = 2) {
  state anchor = weight
  state speed = 0
  step
  every staggered(period) {
    let drift = mean(anchor - weight, compress = 4bit)
    let rate = lr * 2
    after late { speed = 0.5 * speed + drift  anchor -= rate * speed  weight = (weight + anchor) / 2 }
  }
}
relax with streaming
""",
    "numbers": """
algorithm numbers { state rates = 0  state gap = 1  state rounds = 0  step
  rates += lr
  every gap { weight = mix(weight, ring) * (1 - rates / 1000)  rounds += 1  gap = 2 ^ floor(rounds / 2) } }
relax with numbers
""",
    "tracking": """
algorithm tracking { state track = 0  state last = 0
  track = mix(track, ring) + grad - last
  last = grad
  grad = track
  step }
relax with tracking
""",
    "both": 'relax gradients for "*.bias" { compress = 8bit, feedback = both, delay = 1, compensate = none }\nrelax with choco',
    "low rank": MATRIX_SPECS["lowrank"],
    "factors with residuals": MATRIX_SPECS["in place"],
    "factors in flight": MATRIX_SPECS["delayed"],
    "geometric": "relax with swarm_blocking { period = geometric(2) }",
    "norm": "algorithm n { state size = 1  step  weight = mix(weight, ring) / size * size  size = norm(weight) }\nrelax with n",
    "pushed": "relax with sgp { topology = exponential }",
    "pushed late": "relax with osgp { late = 2 }",
    "many late": """
algorithm many { step  let half = weight / 2  every 2 { let m = mix(weight, ring)
  after 3 { weight += (m - 2 * half) / 8 } } }
relax with many
""",
}


def kit(spec: str, seed: int = 0) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = loops.mlp(seed)
    if "momentum" in spec:
        return model, torch.optim.SGD(model.parameters(), lr=0.01)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def through_a_file(value: Any) -> Any:
    """Save and load like a checkpoint of the user. weights_only refuses anything but tensors and plain values."""
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def resumed(rank: int, workers: int, spec: str, stop: int) -> None:
    """A model that has trained on other data, or not at all, resumes from the saved state. Model and plan load in
    either order."""
    model, optimizer = kit(spec)
    plan = relaxc.compile(spec, model=model)
    relaxed = plan.attach(model, optimizer)
    for t in range(stop):
        loops.step(model, optimizer, rank, t)
    saved = through_a_file(
        {"relaxed": relaxed.state_dict(), "model": model.state_dict(), "optimizer": optimizer.state_dict()}
    )
    assert all(isinstance(v, (torch.Tensor, int, float, str)) for v in saved["relaxed"].values())
    for t in range(stop, 9):
        loops.step(model, optimizer, rank, t)
    for plan_first, trained in pairs((False, True), (2, 0) if stop % 2 else (0, 2)):
        other, again = kit(spec, seed=5)
        taken_up = plan.attach(other, again)
        for t in range(trained):
            loops.step(other, again, rank, 99 + t)
        if plan_first:
            taken_up.load_state_dict(saved["relaxed"])
        other.load_state_dict(saved["model"])
        again.load_state_dict(copy.deepcopy(saved["optimizer"]))  # or training would change the saved tensors
        if not plan_first:
            taken_up.load_state_dict(saved["relaxed"])
        for t in range(stop, 9):
            loops.step(other, again, rank, t)
        loops.same(loops.weights(other), loops.weights(model))
        left, right = taken_up.state_dict(), relaxed.state_dict()
        assert left.keys() == right.keys()
        for key, value in left.items():
            assert torch.equal(value, right[key]) if isinstance(value, torch.Tensor) else value == right[key], key
        taken_up.detach()
    relaxed.detach()


@pytest.mark.parametrize(("name", "stop"), pairs(some_of(SPECS, "ahead", "late", "streaming"), (4, 5, 0)))
def test_resuming_gives_the_same_bits(pool: Pool, name: str, stop: int) -> None:
    pool.run(resumed, 2, SPECS[name], stop)


def one_saves(rank: int, workers: int) -> None:
    model, optimizer = kit("")
    relaxed = loops.plan(SPECS["adapt"]).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
        if rank == 1:
            relaxed.state_dict()
            relaxed.metrics()
            model.state_dict()
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])
    relaxed.detach()


def test_saving_on_one_worker_only(pool: Pool) -> None:
    pool.run(one_saves, 2)


def saved_by(rank: int, workers: int) -> tuple[dict[str, Any], dict[str, Any]]:
    model, optimizer = kit("")
    relaxed = loops.plan(SPECS["choco"]).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    saved = relaxed.state_dict()
    relaxed.detach()
    return saved, model.state_dict()


def taken_up_by(rank: int, workers: int, union: dict[str, Any], weights: dict[str, Any]) -> dict[str, Any]:
    model, optimizer = kit("")
    relaxed = loops.plan(SPECS["choco"]).attach(model, optimizer)
    model.load_state_dict(weights)
    relaxed.load_state_dict(union)
    found = relaxed.state_dict()
    for t in range(3, 5):
        loops.step(model, optimizer, rank, t)
    relaxed.detach()
    return found


@pytest.mark.slow
def test_another_number_of_workers(pool: Pool) -> None:
    """States of each worker are averaged, and control continues."""
    states, weights = zip(*pool.run(saved_by, 2), strict=True)
    union = {key: value for state in states for key, value in state.items()}
    for rank, found in enumerate(pool.run(taken_up_by, 3, union, weights[1])):
        for name in ("seen", "around"):
            key = f"state/{name}/0.weight/rank"
            wanted = (states[0][f"{key}0"].double() + states[1][f"{key}1"].double()) / 2
            torch.testing.assert_close(found[f"{key}{rank}"].double(), wanted, rtol=1e-6, atol=1e-7)
        assert found[f"control/0.weight/t/rank{rank}"] == 3


def refusals(rank: int, workers: int) -> None:
    model, optimizer = kit("")
    relaxed = loops.plan(SPECS["choco"]).attach(model, optimizer)
    good = relaxed.state_dict()
    bare = {k: v for k, v in good.items() if not k.startswith("state/")}
    key = f"state/seen/0.weight/rank{rank}"
    cases = {
        "belongs to another spec: it has no state/": bare,
        "does not use": {**good, "state/other/0.weight/rank0": torch.zeros(3)},
        "elements in the state": {**good, key: torch.zeros(3)},
    }
    for sentence, bad in cases.items():
        assert sentence in loops.refused("RX0606", lambda bad=bad: relaxed.load_state_dict(bad)), sentence
    relaxed.load_state_dict(good)
    relaxed.detach()
    exact = loops.plan(loops.EXACT).attach(model, optimizer)
    assert "another spec" in loops.refused("RX0606", lambda: exact.load_state_dict(good))
    exact.detach()


def test_a_state_of_another_plan_is_refused(pool: Pool) -> None:
    pool.run(refusals, 2)


def midway(rank: int, workers: int) -> None:
    model, optimizer = kit("")
    relaxed = loops.plan(SPECS["tracking"]).attach(model, optimizer)
    loops.backward(model, rank, 0)
    assert "after optimizer.step()" in loops.refused("RX0615", relaxed.state_dict)
    optimizer.step()
    relaxed.state_dict()
    relaxed.detach()


def test_in_the_middle_of_an_iteration(pool: Pool) -> None:
    pool.run(midway, 2)
