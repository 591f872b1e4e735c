"""Very small, very large and non-finite numbers. A non-finite gradient only affects its own step."""

import math

import loops
import pytest
import torch
from cases import pairs
from pool import Pool
from torch import nn

pytestmark = pytest.mark.slow

SPECS = [
    loops.EXACT, loops.CODED, "relax gradients { compress = quadratic, feedback = both }",
    "relax gradients { compress = two_means(64), feedback = worker }", "relax gradients { compress = 1bit, feedback = both }",
    "relax gradients { compress = absmax(4, block = 64, rounding = stochastic), feedback = both }",
    "relax gradients { compress = bf16 }",
]  # fmt: skip
ELEMENTS = 1301


def given(model: nn.Module, gradient: torch.Tensor) -> torch.Tensor:
    """Return `.grad` after a backward pass whose local gradient is `gradient`."""
    model.zero_grad()
    (model.weight * gradient).sum().backward()
    return model.weight.grad.clone()


def flat_model() -> nn.Linear:
    return nn.Linear(ELEMENTS, 1, bias=False)


def one_bad_step(rank: int, workers: int, spec: str, value: float) -> None:
    model = flat_model()
    relaxed = loops.attach(spec, model)
    ones = torch.linspace(0.5, 1.5, ELEMENTS).reshape(1, -1)
    given(model, ones)
    bad = ones.clone()
    if rank == 1:
        bad[0, 700] = value
    found = given(model, bad)
    assert not torch.isfinite(found).all(), "the exchange hid the non-finite gradient"
    everyone = loops.everywhere([torch.isfinite(found)], workers)
    for other in everyone:
        loops.same(other, everyone[0])
    assert all(torch.isfinite(v).all() for v in relaxed.state_dict().values() if isinstance(v, torch.Tensor))
    for _ in range(2):
        found = given(model, ones)
        assert torch.isfinite(found).all()
    assert (found - ones).abs().max() < 3
    relaxed.detach()


@pytest.mark.parametrize(("spec", "value"), pairs(SPECS, [math.nan, math.inf, -math.inf]))
def test_not_finite_on_one_worker_in_one_step(pool: Pool, spec: str, value: float) -> None:
    pool.run(one_bad_step, 2, spec, value)


def scaled_alike(rank: int, workers: int, spec: str) -> None:
    """For factors k of 1e-12, 1e20 and powers of two, k * x must be encoded like x."""
    base = torch.randn(1, ELEMENTS, generator=torch.Generator().manual_seed(rank))
    results = []
    for factor in (1.0, 2.0**-40, 2.0**66):
        model = flat_model()
        relaxed = loops.attach(spec, model)
        results.append([given(model, base * factor) / factor for _ in range(2)])
        relaxed.detach()
    for other in results[1:]:
        if "bf16" in spec or "fp16" in spec:
            loops.close(other, results[0], 1e-2)
        else:
            loops.same(other, results[0])


@pytest.mark.parametrize("spec", SPECS)
def test_scale_free(pool: Pool, spec: str) -> None:
    pool.run(scaled_alike, 2, spec)


def plain_values(rank: int, workers: int, spec: str) -> None:
    """Zeros, a constant, negative numbers, an outlier and denormals. They arrive exactly where the codec promises
    it."""
    zeros, constant = torch.zeros(1, ELEMENTS), torch.full((1, ELEMENTS), -3.25)
    outlier = torch.full((1, ELEMENTS), 1e-3)
    outlier[0, 5] = 100.0
    denormal = torch.full((1, ELEMENTS), 1e-41)
    for name, gradient in (("zeros", zeros), ("constant", constant), ("outlier", outlier), ("denormal", denormal)):
        model = flat_model()
        relaxed = loops.attach(spec, model)
        found = given(model, gradient)
        assert torch.isfinite(found).all(), name
        if name in ("zeros", "constant") and "stochastic" not in spec:
            scale_in_bf16 = "quadratic" in spec or "two_means" in spec
            torch.testing.assert_close(found, gradient, rtol=2**-7 if scale_in_bf16 else 1e-6, atol=0)
        if name == "outlier":
            assert (found - gradient)[0, 1000:].abs().max() < 1e-4, "the outlier affects other blocks than its own"
        everyone = loops.everywhere([found], workers)
        loops.same(everyone[0], everyone[-1])
        assert all(torch.isfinite(v).all() for v in relaxed.state_dict().values() if isinstance(v, torch.Tensor))
        relaxed.detach()


@pytest.mark.parametrize("spec", [s for s in SPECS if "1bit" not in s])
def test_zeros_constants_outliers_denormals(pool: Pool, spec: str) -> None:
    pool.run(plain_values, 2, spec)


def overflowing_cast(rank: int, workers: int) -> None:
    """1e6 does not fit into fp16. It becomes infinite on all workers, and the next step is normal again."""
    model = flat_model()
    relaxed = loops.attach("relax gradients { compress = fp16, feedback = both }", model)
    assert torch.isinf(given(model, torch.full((1, ELEMENTS), 1e6))).all()
    ones = torch.ones(1, ELEMENTS)
    loops.same([given(model, ones)], [ones])
    relaxed.detach()


def test_a_cast_that_overflows(pool: Pool) -> None:
    pool.run(overflowing_cast, 2)


TWO_ROUNDINGS = 1.15**2 - 1
"""The largest relative error of a large element in a mean with `fitted`."""
LARGEST_BY_SPEC = {"relax gradients { compress = fitted(3), feedback = capped }": 1e37, "three_bits": 1e30}
"""The scales of `three_bits` enlarge the weak columns, so limits.md promises less for it."""


def extremes_of_type(rank: int, workers: int, spec: str, dtype: torch.dtype) -> None:
    """Each gradient is followed by an ordinary one, in which the capped residuals must stay small."""
    limits, ones = torch.finfo(dtype), torch.ones(1, ELEMENTS, dtype=dtype)
    ordinary = torch.linspace(0.5, 1.5, ELEMENTS).to(dtype) * ones
    large, spike = min(limits.max / 2, LARGEST_BY_SPEC[spec]), ordinary.clone()
    spike[0, 5] = large
    model = flat_model().to(dtype)
    relaxed = loops.attach(spec, model)
    gradients = {
        "zeros": 0 * ones, "constant": -3.25 * ones, "spike": spike, "large": large * ones, "denormal": limits.tiny / 4 * ones,
        "largest": limits.max * ones, "infinite": ordinary * (math.inf if rank else 1), "nan": ordinary * (1 if rank else math.nan),
    }  # fmt: skip
    for name, gradient in gradients.items():
        found = given(model, gradient)
        if name in ("infinite", "nan"):
            assert (found.isnan() if name == "nan" else found == math.inf).all(), name
        elif name == "denormal":  # The residuals are far larger, and their cap only bounds the norm of each block.
            assert (found.double() - gradient.double()).norm() <= 3 * gradient.double().norm()
        elif name != "largest":
            error = (found.double() - gradient.double()).abs().max()
            assert error <= TWO_ROUNDINGS * gradient.double().abs().max(), (name, error)
        found = given(model, ordinary)
        # The residuals of the worker and of the owner may each double a value.
        assert found.double().norm() <= 4 * (1 + TWO_ROUNDINGS) * ordinary.double().norm(), name
        everyone = loops.everywhere([found.float()], workers)
        loops.same(everyone[0], everyone[-1])
    relaxed.detach()


@pytest.mark.every_case
@pytest.mark.parametrize("spec", LARGEST_BY_SPEC)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_the_default_takes_the_extremes_of_each_type(pool: Pool, spec: str, dtype: torch.dtype) -> None:
    pool.run(extremes_of_type, 3, spec, dtype)
