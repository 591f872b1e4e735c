"""The measured contraction of codecs, compared with closed forms, and `gamma = auto`."""

from math import pi

import numpy as np
import pytest
from cases import one_in
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import EXACT, Apply, Assign, Codec, Constant, Encode, Let, Program, flattened
from relaxc.compiler.numerics.contraction import contraction, may_amplify_error
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.spec import library
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter


def program(text: str) -> Program:
    return to_program(pipeline.to_spec(Source("spec", text), {}))


def codec(written: str) -> Codec:
    made = program(f"relax with choco {{ compress = {written}, gamma = 0.01 }}")
    return next(s.value.codec for s in flattened(made.bodies[0].statements)
                if isinstance(s, Let) and isinstance(s.value, Encode))  # fmt: skip


KEEP_NOTHING = {"signs": "no scale", "qsgd": "random, of few levels", "ternary": "random, of three levels"}
"""Codecs whose error can be larger than the value. They must not be used with error feedback."""


@pytest.mark.parametrize("name", sorted(set(library.codecs()) - {"modulo"}))  # modulo needs a decode reference
def test_library_codecs_have_an_error_smaller_than_the_value(name: str) -> None:
    assert may_amplify_error(codec(name)) == (name in KEEP_NOTHING)


@pytest.mark.parametrize("written", ["minmax(2)", "1bit", "2bit", "minmax(3)", "4bit"])
def test_heavy_tails_show_that_minmax_of_two_bits_amplifies_the_error(written: str) -> None:
    assert contraction(codec(written))  # all keep a part of normal values
    assert may_amplify_error(codec(written)) == (written == "minmax(2)")


def test_signs_with_their_mean_magnitude_keep_two_over_pi() -> None:
    """|x|_1^2 / (d |x|_2^2) is (E|x|)^2 / E x^2 = 2 / pi."""
    assert contraction(codec("1bit")) == pytest.approx(2 / pi, abs=2e-3)


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_the_quantization_error_is_a_twelfth_of_the_squared_unit(bits: int) -> None:
    """A block of 512 normal values reaches about 3.04 to each side."""
    unit = 2 * 3.04 / (2**bits - 1)
    tolerance = 0.1 * unit**2 / 12 + 6e-4
    assert contraction(codec(f"minmax({bits})")) == pytest.approx(1 - unit**2 / 12, abs=tolerance if bits > 2 else 0.1)


def test_exact_codecs_keep_everything_and_near_codecs_have_no_contraction() -> None:
    assert contraction(EXACT) == 1
    assert contraction(codec("bf16")) == 1
    assert contraction(codec("signs")) == 0  # its levels do not scale with the values
    near = to_program(pipeline.to_spec(Source("s", "relax weights { compress = modulo(8) }"), {}))
    code = next(s.value for s in flattened(near.bodies[0].statements) if isinstance(s, Let))
    assert isinstance(code, Encode) and contraction(code.codec) is None


def test_the_contraction_is_rounded_to_three_digits() -> None:
    for name in ("1bit", "2bit", "4bit", "natural", "ternary", "qsgd(4)"):
        kept = contraction(codec(name))
        assert kept is not None and float(f"{kept:.3g}") == kept


@pytest.mark.parametrize(
    ("statement", "gamma"),
    [
        ("relax with choco { compress = none, gamma = auto }", 0.75),
        ("relax weights { compress = 8bit }", 0.75),
        ("relax weights { compress = 1bit }", 0.42),
        ("relax weights { compress = topk(1%) }", 0.044),
    ],
)
def test_automatic_gamma_follows_the_contraction(statement: str, gamma: float) -> None:
    made = program(statement)
    moves = next(s for s in made.bodies[0].statements if isinstance(s, Assign) and s.name == "weight")
    assert isinstance(moves.value, Apply) and isinstance(moves.value.arguments[1], Apply)
    factor = moves.value.arguments[1].arguments[0]
    assert isinstance(factor, Constant) and factor.value == pytest.approx(gamma, abs=2e-3)


SPARSE = """codec sparse(part = 0.3) {
  per block(64)
  send scale: f32 = max(abs(x))
  send kept: uint(1) = dither(part + 0 * x)
  send level: int(8) = round(x / scale * 127) * kept
  receive = level * scale / 127 * kept
}
"""


def left_of_a_disagreement(compress: str, gamma: float) -> float:
    """Return the fraction of disagreement left on a ring of 8 after 150 rounds of CHOCO-SGD without gradients."""
    text = f"{SPARSE}relax with choco {{ compress = {compress}, gamma = {gamma} }}"
    parameter = Parameter(0, "a", (256,), "f64")
    apart = [np.random.default_rng(rank).normal(size=256) for rank in range(8)]

    class Pushed:
        """Adds the gradient to the weight. Only the first gradient is not zero, and it moves the workers apart."""

        def step(self, worker: int, of: Parameter, weight: np.ndarray, grad: np.ndarray) -> np.ndarray:
            return weight + grad

        def number(self, worker: int, of: Parameter, name: str) -> float:
            raise AssertionError(name)

        def state(self, worker: int, of: Parameter, name: str) -> np.ndarray:
            raise AssertionError(name)

    running = Interpreter(program(text), [parameter], 8, optimizer=Pushed())
    spread: list[float] = []
    for t in range(150):
        running.iterate([[a if t == 0 else 0 * a] for a in apart])
        weights = np.array([w[0] for w in running.weights])
        spread.append(float(np.linalg.norm(weights - weights.mean(0))))
        if spread[-1] > 1e3 * spread[0]:
            break
    return spread[-1] / spread[0]


@pytest.mark.slow
@pytest.mark.parametrize("compress", one_in(3, ["1bit", "2bit", "sparse"]))
def test_choco_converges_at_half_of_the_contraction_and_diverges_above_twice(compress: str) -> None:
    made = program(f"{SPARSE}relax with choco {{ compress = {compress}, gamma = 0.01 }}")
    code = next(s.value for s in flattened(made.bodies[0].statements) if isinstance(s, Let))
    assert isinstance(code, Encode)
    kept = contraction(code.codec)
    assert kept is not None
    assert left_of_a_disagreement(compress, kept / 2) < 0.2
    assert left_of_a_disagreement(compress, 2.6 * kept) > 100
