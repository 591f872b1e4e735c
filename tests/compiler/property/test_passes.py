"""Random programs give the same results before and after each pass."""

from typing import Any

import numpy as np
import pytest
from cases import examples, short_or_full
from fuzzing import stages
from fuzzing.generator import random_case
from hypothesis import given, settings
from hypothesis import strategies as st
from route_messages import MessageInterpreter
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter

CODECS = ["8bit", "quadratic", "two_means(64)", "1bit", "bf16", "fp16", "minmax(8, block = 5)", "absmax(4, block = 3)",
          "minmax(4, block = 16, rounding = stochastic)", "randomk(25%)"]  # fmt: skip
SELECTING = ["topk(20%)", "topk(7)", "dct(3, 2)"]
FORM = "relax gradients {{ compress = {}, feedback = {}, route = {}, delay = {}, compensate = none }}".format
FEEDBACKS = st.sampled_from(["none", "worker", "both", "auto"])
SPECS = st.one_of(
    st.builds(FORM, st.sampled_from(CODECS), FEEDBACKS, st.sampled_from(["all", "gather"]), st.integers(0, 2)),
    st.builds(FORM, st.sampled_from(CODECS[:-1]), st.just("capped"), st.just("auto"), st.integers(0, 2)),
    st.builds(FORM, st.sampled_from(SELECTING), FEEDBACKS, st.sampled_from(["auto", "gather"]), st.integers(0, 2)),
)
MAX_REFUSED_FRACTION = 0.1
SIZES = st.lists(st.integers(0, 60), min_size=1, max_size=3)


def gradients(draw: np.random.Generator, parameters: list[Parameter], workers: int) -> list[list[Any]]:
    """Random gradients of several magnitudes. Some are absent, some have a NaN."""

    def gradient(parameter: Parameter) -> Any:
        if draw.random() < 0.2:
            return None
        values = (draw.standard_normal(parameter.elements) * 10.0 ** draw.integers(-6, 6)).astype(np.float32)
        if values.size and draw.random() < 0.1:
            values[draw.integers(values.size)] = np.nan
        return values

    return [[gradient(p) for p in parameters] for _ in range(workers)]


@settings(max_examples=examples(60))
@given(SPECS, SIZES, st.integers(1, 5), st.integers(0, 2**31))
def test_a_mean_as_messages_is_the_mean_by_definition(spec: str, sizes: list[int], workers: int, seed: int) -> None:
    program = to_program(pipeline.to_spec(Source("spec", spec), {}))
    parameters = [Parameter(n, f"p{n}", (size,), "f32") for n, size in enumerate(sizes)]
    before = Interpreter(program, parameters, workers, seed)
    after = MessageInterpreter(program, parameters, workers, seed)
    draw = np.random.default_rng(seed)
    for _ in range(4):
        inputs = gradients(draw, parameters, workers)
        for left, right in zip(before.iterate(inputs), after.iterate(inputs), strict=True):
            for a, b in zip(left, right, strict=True):
                assert (a is None) == (b is None)
                assert a is None or b is None or a.tobytes() == b.tobytes()
    for key, residuals in before.residuals.items():
        assert all(np.isfinite(x).all() for x in [*residuals.worker, residuals.owner])
        assert residuals.owner.tobytes() == after.residuals[key].owner.tobytes()


@settings(max_examples=examples(40))
@given(
    st.one_of(
        st.tuples(st.sampled_from([*CODECS[:4], *CODECS[6:8], CODECS[-1]]), st.sampled_from(["all", "gather"])),
        st.tuples(st.sampled_from(SELECTING), st.just("gather")),
    ),
    st.integers(1, 4),
    st.integers(0, 2**31),
)
def test_results_and_residuals_add_up_to_the_gradients(setting: tuple[str, str], workers: int, seed: int) -> None:
    """With feedback = both, the sum of all results, the residuals of owners and the mean residual of workers equals the
    mean of all gradients."""
    codec, route = setting
    spec = f"relax gradients {{ compress = {codec}, feedback = both, route = {route} }}"
    program = to_program(pipeline.to_spec(Source("spec", spec), {}))
    parameters = [Parameter(0, "p", (50,), "f64")]
    interpreter = Interpreter(program, parameters, workers, seed)
    draw = np.random.default_rng(seed)
    applied, contributed = np.zeros(50), np.zeros(50)
    for _ in range(6):
        inputs = [[draw.standard_normal(50)] for _ in range(workers)]
        contributed += sum(m[0] for m in inputs) / workers
        result = interpreter.iterate(inputs)[0][0]
        assert result is not None
        applied += result
    (residuals,) = interpreter.residuals.values()
    remaining = residuals.owner + sum(residuals.worker) / workers
    np.testing.assert_allclose(applied + remaining, contributed, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize(
    "features",
    [(), *(pytest.param(each, marks=pytest.mark.slow) for each in (("async",), ("async", "messages"), ("matrices",)))],
    ids=str,
)
def test_paths_give_the_results_of_their_program(features: tuple[str, ...]) -> None:
    """This also checks the inferred replication. The compiler may refuse only a small fraction of the programs."""
    count, refused = short_or_full(16, 100), 0
    for seed in range(count):
        case = random_case(seed, features)
        verdict = stages.verdict_of(stages.paths, case)
        assert not verdict.is_fault, f"{case}{verdict.details}"
        refused += verdict.kind == stages.REFUSED
    assert refused <= MAX_REFUSED_FRACTION * count
