"""Claims in the comments of specs about workers with different data, tested against the exact optimum.

The loss of worker r is sum(a_r * (w - b_r)^2) / 2, so the optimum of all is sum(a_r b_r) / sum(a_r).
"""

import pytest
from pool import Pool
from references.harness.team import SHAPES, problem, start

pytestmark = pytest.mark.slow

WORKERS, STEPS = 4, 250


def distance(rank: int, workers: int, spec: str, rate: float, falls: bool) -> float:
    """Return the largest distance of this worker from the optimum after training with plain SGD."""
    import torch

    import relaxc

    number, shape = 0, SHAPES[0]
    model = torch.nn.ParameterList([start(number, shape)])
    optimizer = torch.optim.SGD(model.parameters(), rate)
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer)
    a, b = problem(rank, number, shape)
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = rate / (1 + step / 10) if falls else rate
        optimizer.zero_grad()
        ((model[0] - b) ** 2 * a).sum().div(2).backward()
        optimizer.step()
        model.state_dict()  # completes the weights
    team = [problem(peer, number, shape) for peer in range(workers)]
    optimum = sum(a * b for a, b in team) / sum(a for a, _ in team)
    relaxed.detach()
    assert model[0].shape == shape
    return float((model[0] - optimum).abs().max().detach())


@pytest.mark.parametrize("spec", ["d2", "allreduce", "gradient_tracking"])
def test_specs_that_reach_the_optimum_with_different_data(pool: Pool, spec: str) -> None:
    assert max(pool.run(distance, WORKERS, spec, 0.1, False)) < 1e-5


@pytest.mark.parametrize("spec", ["dpsgd", "dpsgd_atc", "local_sgd", "gossipgrad"])
def test_specs_that_miss_the_optimum_with_different_data(pool: Pool, spec: str) -> None:
    assert max(pool.run(distance, WORKERS, spec, 0.1, False)) > 0.1


FALLING = {
    "allreduce": (0, 0.05),
    "bytegrad": (0, 0.05),
    "natural": (0, 0.1),
    "double_squeeze": (0, 1),
    "ef_signsgd": (0, 1),
    "relax gradients { compress = 1bit, feedback = none }": (1.5, 5),
    "majority_vote": (1.5, 5),
}
"""The range of the final distance with a decreasing learning rate. Unbiased codecs and error feedback reach the
optimum, signs without error feedback and votes do not. The training starts at a distance of 4."""


@pytest.mark.parametrize("spec", FALLING)
def test_signs_need_error_feedback(pool: Pool, spec: str) -> None:
    least, most = FALLING[spec]
    assert least <= max(pool.run(distance, WORKERS, spec, 0.3, True)) < most
