"""A GradScaler with bf16 or f32 raises its scale until something overflows. No codec may clip instead."""

import loops
import numpy as np
import pytest
import torch
from folders import ROOT
from pool import Pool
from verified_programs import to_program
from weak_rows import Weights

import relaxc
from relaxc.compiler import pipeline
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter

UNSCALED = {"bagua_minmax", "signs"}
"""These codecs aren't scale-invariant, so the workers unscale the gradients for them."""
CODECS = sorted({file.stem for file in (ROOT / "specs/codecs").iterdir()} - UNSCALED - {"modulo"})
"""`modulo` can't encode gradients."""


def error_of_the_last_steps(rank: int, workers: int, spec: str, dtype: torch.dtype) -> float:
    """The scale doubles in each step until it has overflowed, and then stays below. Return the error of the weights."""
    module = Weights(matrix=torch.zeros(64, 96, dtype=dtype), vector=torch.zeros(96, dtype=dtype))
    model, optimizer = (
        relaxc.DistributedDataParallel(module, spec=loops.plan(spec)),
        torch.optim.SGD(module.parameters(), 1),
    )
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**110, growth_interval=1)
    draw, exact = torch.Generator().manual_seed(0), torch.zeros(64, 96)
    for step in range(40):
        if step == 25:
            scaler.set_growth_interval(2000)
        given = {name: 8 * torch.randn(workers, *p.shape, generator=draw) for name, p in module.named_parameters()}
        optimizer.zero_grad()
        scaler.scale(model({name: each[rank] for name, each in given.items()})).backward()
        before = module.matrix.detach().clone()
        scaler.step(optimizer)
        scaler.update()
        exact -= 0 if torch.equal(before, module.matrix) else given["matrix"].mean(0)
    assert not torch.equal(before, module.matrix), "the scaler has backed off, so the last step isn't skipped"
    return float((module.matrix - exact).norm() / exact.norm())


@pytest.mark.parametrize(
    ("spec", "dtype"),
    [
        ("two_bits", torch.float32),
        ("four_bits", torch.bfloat16),
        *(pytest.param(spec, torch.float32, marks=pytest.mark.slow) for spec in ("three_bits", "natural", "mxfp4")),
    ],
)
def test_a_scale_that_grows_without_end_does_not_clip_the_gradients(pool: Pool, spec: str, dtype: torch.dtype) -> None:
    assert max(pool.run(error_of_the_last_steps, 2, spec, dtype)) < 0.3


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("dtype", "exponents"), [("f32", (100, 122, 124, 126, 127)), ("f64", (126, 128, 130, 140))])
def test_a_codec_overflows_or_keeps_its_precision(codec: str, dtype: str, exponents: tuple[int, ...]) -> None:
    """The largest element is just below 2^(exponent + 1)."""
    text = f"relax gradients {{ compress = {codec}, feedback = none }}"
    program = to_program(pipeline.to_spec(pipeline.read_spec(text), {}))
    gradient = np.random.default_rng(0).standard_normal(4096).astype(np.float32 if dtype == "f32" else np.float64)
    gradient *= 1.99 / np.abs(gradient).max()

    def mean(exponent: int) -> np.ndarray:
        interpreter = Interpreter(program, [Parameter(0, "weight", gradient.shape, dtype)], 2)
        with np.errstate(all="ignore"):
            return np.ldexp(interpreter.iterate([[np.ldexp(gradient, exponent)], [0 * gradient]])[0][0], -exponent)

    for exponent in exponents:
        found = mean(exponent)
        assert not np.isfinite(found).all() or np.allclose(found, mean(0), atol=1e-5), exponent
