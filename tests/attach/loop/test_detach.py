"""detach() at any point of a loop."""

import loops
import pytest
import torch
from cases import pairs
from pool import Pool

TRACKING = """
algorithm tracking(topology = ring) {
  state track = 0
  state last = 0
  track = mix(track, topology) + grad - last
  last = grad
  grad = track
  step
  weight = mix(weight, topology)
}
relax with tracking
"""
STREAMING = """
algorithm streaming(period = 3, late = 2) {
  state anchor = weight
  step
  every staggered(period) {
    let drift = mean(anchor - weight, compress = 8bit)
    after late { anchor -= drift  weight = (weight + anchor) / 2 }
  }
}
relax with streaming
"""
ADAM = "relax with one_bit_adam { warmup = 2 }"
PROGRAMS = ["relax with dpsgd", "relax with dpsgd_atc", "relax with choco", TRACKING, STREAMING]
NATIVE = [loops.EXACT, loops.CODED, loops.LATE]


def sgd(model: torch.nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.05)


def detached(rank: int, workers: int, spec: str, where: str) -> None:
    """After detach() the model trains alone, as if it had never been attached."""
    model = loops.mlp()
    optimizer = sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    if where == "after forward":
        loss = loops.loss(model, loops.batch(rank, 3))
        relaxed.detach()
        loss.backward()
    elif where == "after backward":
        optimizer.zero_grad()
        loops.backward(model, rank, 3)
        relaxed.detach()
        optimizer.step()
    else:
        relaxed.detach()
    before = loops.weights(model)
    other = loops.bare_copy(model)
    rule = sgd(other)
    for t in range(2):
        loops.step(model, optimizer, rank, 60 + t)
        loops.step(other, rule, rank, 60 + t)
    loops.same(loops.weights(model), loops.weights(other))
    assert not all(torch.equal(a, b) for a, b in zip(before, loops.weights(model), strict=True))
    assert not model._forward_pre_hooks and not optimizer._optimizer_step_pre_hooks
    again = loops.plan(spec).attach(model, optimizer)
    loops.step(model, optimizer, rank, 70)
    again.detach()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "where"), pairs([*PROGRAMS, ADAM, loops.LATE], ["after step", "after forward", "after backward"])
)
def test_detach_anywhere(pool: Pool, spec: str, where: str) -> None:
    pool.run(detached, 2, spec, where)
