"""The gradient exchange and the exchanges of programs keep their memory in the same kinds of entries."""

import loops
import pytest
import torch
from pool import Pool
from waiting import drain

from relaxc.worker.state.tensor_entries import entries

pytestmark = pytest.mark.slow

GRADIENTS = "relax gradients { compress = quadratic, feedback = both }"
DOUBLED = """
algorithm doubled() {
    grad = mean(2 * grad, compress = 4bit, feedback = both)
    step
}
relax with doubled
"""


def residuals_of(spec: str, rank: int) -> dict[str, torch.Tensor]:
    model = loops.mlp(width=200)
    relaxed = loops.attach(spec, model)
    loops.backward(model, rank, 0)
    drain(relaxed._worker.connection)
    found = {e.key: e.unscaled().clone() for e in entries(relaxed._worker.connection) if e.is_residual}
    relaxed.detach()
    return found


def same_residuals(rank: int, workers: int) -> None:
    of_gradients, of_program = residuals_of(GRADIENTS, rank), residuals_of(DOUBLED, rank)
    assert {key.partition("/")[0] for key in of_gradients} == {"residual", "owner"}
    assert [key.replace("/grad/", "/0/") for key in of_gradients] == list(of_program)
    assert any(value.any() for value in of_gradients.values())
    loops.same([2 * value for value in of_gradients.values()], list(of_program.values()))


def test_both_triggers_keep_the_same_residuals(pool: Pool) -> None:
    pool.run(same_residuals, 2)


def one_list(rank: int, workers: int, spec: str) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    state = relaxed.state_dict()
    listed = [entry for entry in entries(relaxed._worker.connection) if entry.view.numel()]
    saved = {key for key, value in state.items() if isinstance(value, torch.Tensor)}
    of_plan = {key for key in saved if not key.startswith(("weight/", "checksum/"))}
    assert of_plan == {f"{entry.key}/rank{rank}" for entry in listed}
    relaxed.detach()


@pytest.mark.parametrize(
    "spec",
    [
        "relax gradients { compress = 4bit, feedback = both, delay = 1 }",
        "relax updates { every = 2, compress = 4bit }",
        "relax with choco",
    ],
)
def test_a_checkpoint_has_all_entries(pool: Pool, spec: str) -> None:
    pool.run(one_list, 2, spec)


def norms_with_scale(rank: int, scale: float) -> dict[str, float]:
    model = loops.mlp()
    scaler = torch.amp.GradScaler("cpu", init_scale=scale)
    relaxed = loops.attach(GRADIENTS, model, scaler=scaler)
    scaler.scale(model(loops.batch(rank, 0)[0]).square().mean()).backward()
    connection = relaxed._worker.connection
    drain(connection)
    norms = {entry.key: entry.unscaled().norm().item() for entry in entries(connection) if entry.is_residual}
    relaxed.detach()
    return norms


def unscaled_norms(rank: int, workers: int) -> None:
    assert norms_with_scale(rank, 1024.0) == pytest.approx(norms_with_scale(rank, 1.0))


def test_norms_of_residuals_have_no_loss_scale(pool: Pool) -> None:
    pool.run(unscaled_norms, 2)
