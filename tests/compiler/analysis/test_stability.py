"""Bounds on eigenvalues, compared with closed forms and with simulated workers."""

import numpy as np
import pytest
from cases import one_in, pairs
from unchecked_programs import lower

from relaxc.compiler import pipeline
from relaxc.compiler.analysis.stability import BELOW_ALL, Stability, accumulated_error, min_stable_eigenvalue, stability
from relaxc.compiler.ir.program import Body, Encode, Let, flattened
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.topology.mixing import matrix
from relaxc.plan.topology.topology import Topology

D2 = "relax with d2"
PULLED = (
    "algorithm a(gamma = 0.4, n = 1) { step every n { weight += gamma * (mix(weight, ring) - weight) } }\nrelax with a"
)
DEEP = """algorithm a(gamma = 0.1) {
  state error = 0
  step
  let wanted = weight + error
  let code = encode(wanted, 1bit)
  error = wanted - decode(code)
  weight += gamma * (mix(code, ring) - decode(code))
}
relax with a"""
DCD = "relax with dcd_psgd { compress = 8bit }"
BALL = """algorithm a(memory = 0.9) {
  state velocity = 0
  step
  velocity = memory * velocity + mix(weight, ring) - weight
  weight += velocity
}
relax with a"""


def body(text: str) -> Body:
    """The program without checks, which would reject a diverging one."""
    return lower(pipeline.to_spec(Source("spec", text), {})).bodies[0]


@pytest.mark.parametrize(
    ("text", "above"),
    [
        (D2, -1 / 3),
        ("relax with dpsgd", -1),
        ("relax with dpsgd_atc", -1),
        ("relax with swarm_blocking", -1),
        ("relax with choco", BELOW_ALL),
        ("relax with choco { gamma = 1.25 }", 1 - 2 / 1.25),
        (f"{PULLED} {{ gamma = 1.5 }}", 1 - 2 / 1.5),
        (f"{PULLED} {{ gamma = 1.5, n = 7 }}", 1 - 2 / 1.5),
        (f"{PULLED} {{ gamma = 0.9 }}", BELOW_ALL),
        (f"{PULLED} {{ gamma = 0 }}", 1),
        (f"{PULLED} {{ gamma = -0.2 }}", 1),
        (BALL, BELOW_ALL),
        (DEEP, BELOW_ALL),
        ("relax with dcd_psgd", -1),
        ("relax gradients", None),
        ("relax with local_sgd", None),
        ("relax weights { every = 4, delay = 3 }", None),
    ],
)
def test_smallest_stable_eigenvalue(text: str, above: float | None) -> None:
    """The bounds have closed forms.

    A mix with step size gamma needs |1 - gamma (1 - lambda)| < 1. D2 has the characteristic polynomial m^2 - 2 lambda m
    + lambda. Heavy-ball momentum b with k = 1 - lambda has m^2 - (1 + b - k) m + b, so k < 2 (1 + b).
    """
    found = min_stable_eigenvalue(body(text))
    if above is None or above < -1:
        assert found == (max(above, BELOW_ALL) if above is not None else None)
    else:
        assert found == pytest.approx(above, abs=1e-4)


def d2_alone(eigenvalue: float) -> float:
    """The largest root of the characteristic polynomial of D2."""
    return max(abs(np.roots([1, -2 * eigenvalue, eigenvalue])))


@pytest.mark.parametrize(("n", "name"), one_in(3, pairs(range(2, 33), ["ring", "star", "complete", "chain"])))
def test_d2_converges_if_the_eigenvalues_of_the_topology_are_above_the_bound(name: str, n: int) -> None:
    for value in np.linalg.eigvalsh(matrix(Topology(name), n, 0, 0))[:-1]:
        largest, found = d2_alone(value), stability(body(D2), float(value))
        if abs(largest - 1) > 1e-4:
            assert found is (Stability.GROWS if largest > 1 else Stability.SETTLES), value
        elif value < -0.33:
            assert found is Stability.STAYS


def run(w: np.ndarray, rounds: int, gamma: float) -> float:
    """The remaining difference between workers after some rounds of CHOCO without a codec."""
    x = np.random.default_rng(0).normal(size=len(w))
    x -= x.mean()
    seen, around, first = np.zeros_like(x), np.zeros_like(x), np.abs(x).max()
    for _ in range(rounds):
        change = x - seen
        seen, around = seen + change, around + w @ change
        x = x + gamma * (around - seen)
    return float(np.abs(x).max() / first)


@pytest.mark.parametrize("gamma", [-0.1, 0.0, 0.3, 1.0, 1.4, 1.6, 2.5])
def test_choco_converges_as_predicted(gamma: float) -> None:
    """The topology is a ring of 8, whose smallest eigenvalue is -1/3."""
    left = run(matrix(Topology("ring"), 8, 0, 0), 400, gamma)
    found = [stability(body(f"relax with choco {{ gamma = {gamma} }}"), v) for v in (-1 / 3, 0.8)]
    worst = max((f for f in found if f is not None), key=lambda f: f.value)
    assert worst is (Stability.SETTLES if left < 1e-3 else Stability.STAYS if left < 2 else Stability.GROWS)


def codes(made: Body) -> list[Encode]:
    return [s.value for s in flattened(made.statements) if isinstance(s, Let) and isinstance(s.value, Encode)]


@pytest.mark.parametrize(
    ("text", "lost"),
    [
        (DCD, True),
        ("relax with choco", False),
        (DEEP, False),
        ("relax weights { compress = 4bit, every = 3 }", False),
        (DEEP.replace("(mix(code, ring) - decode(code))", "(mix(code, ring) - weight)"), False),
        (DEEP.replace("(mix(code, ring) - decode(code))", "(mix(code, ring) - weight)").replace("+ error", ""), True),
    ],
)
def test_compression_errors_that_stay_in_weights(text: str, lost: bool) -> None:
    """DeepSqueeze preserves the sum over workers even without its residual: the compression errors of the mix and of
    the worker's own decoded message cancel."""
    made = body(text)
    assert [accumulated_error(made, code) > 0 for code in codes(made)] == [lost]


@pytest.mark.parametrize(("decay", "fraction"), [(1, 0), (0.95, 0), (0.8, 0.2), (0, 1)])
def test_a_decaying_residual_leaves_a_fraction_of_the_compression_error(decay: float, fraction: float) -> None:
    made = body(f"relax with sparseloco {{ decay = {decay} }}")
    assert [accumulated_error(made, code) for code in codes(made)] == [pytest.approx(fraction)]


def grown(topology: Topology, workers: int) -> float:
    """The factor per round by which the difference between workers grows with D2 without gradients."""
    x = np.random.default_rng(1).normal(size=workers)
    x -= x.mean()
    fix, logarithm, rounds = np.zeros_like(x), 0.0, 500
    for r in range(rounds):
        before = x
        x = matrix(topology, workers, r, 1) @ (x + fix)
        fix = x - before
        size = float(np.linalg.norm(np.concatenate([x, fix])))
        if size < 1e-100:
            return 0.0
        x, fix, logarithm = x / size, fix / size, logarithm + np.log(size)
    return float(np.exp(logarithm / rounds))


@pytest.mark.parametrize("n", [6, 8, 12])
def test_d2_over_random_pairs_diverges_and_over_lazy_pairs_does_not(n: int) -> None:
    """The eigenvalues of each single round are above the bound of D2."""
    pairs = Topology("random_pairs")
    assert stability(body(D2), 0.0) is stability(body(D2), 0.9) is Stability.SETTLES
    assert grown(pairs, n) > 1.003
    assert grown(Topology("one_peer_exponential"), n) > 1.2
    assert grown(Topology("lazy", (pairs,)), n) < 0.99
    assert grown(Topology("lazy", (Topology("ring"),)), n) < 0.99
