"""States of codecs: messages can depend on them, and received messages update them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import short_or_full

from relaxc.base import resources
from relaxc.compiler.ir.program import Codec
from relaxc.compiler.lowering.codecs import lower_codec
from relaxc.compiler.numerics.codecs import States, decode, decode_reference, encode, passes_check, update_states
from relaxc.compiler.spec.spec import CodecUse
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Source, SpecError
from relaxc.compiler.syntax.parser import parse


def lowered(text: str, **arguments: Any) -> Codec:
    (definition,) = (i for i in parse(Source("codec.relax", text)).items if isinstance(i, tree.Codec))
    return lower_codec(CodecUse(definition, tuple(arguments.items()), definition.span))


def modulo(**arguments: Any) -> Codec:
    path = Path(resources.folder("specs")) / "codecs" / "modulo.relax"
    return lowered(path.read_text(), **{"bits": 8, "unit": "auto", "block": 512, **arguments})


def counting(update: str) -> Codec:
    return lowered(
        "codec c() { per block(4) state seen = 2 send scale: f32 = seen send level: int(8) = x / scale"
        f" receive near y = level * scale + 0 * y guard = max(abs(y)) < 100 seen = {update} }}"
    )


def test_a_codec_state_is_one_number_for_each_block() -> None:
    codec, states = counting("seen + max(y)"), States()
    x, y = np.arange(10, dtype=np.float32), np.repeat(np.float32([1, 0, 5]), 4)[:10]
    first = encode(codec, x, states=states)
    assert states["seen"].tolist() == [2, 2, 2] and codec.states == (("seen", 2.0),)
    update_states(codec, first, y, states)
    assert states["seen"].tolist() == [3, 2, 7]
    second = encode(codec, x, states=states)
    scales = [np.frombuffer(second[at : at + 4], np.float32)[0] for at in (0, 8, 16)]
    assert scales == [3, 2, 7]
    assert encode(codec, x) == first, "without `states`, the initial values are used"


def test_a_codec_state_ignores_values_that_are_not_finite() -> None:
    codec, states = counting("log(max(y))"), States()
    message = encode(codec, np.ones(8, np.float32), states=states)
    update_states(codec, message, np.repeat(np.float32([0, 1]), 4), states)
    assert states["seen"].tolist() == [2, 0]


def test_a_state_that_no_message_depends_on_is_removed() -> None:
    codec = modulo(unit=0.001)
    assert codec.states == () and codec.guard is not None and codec.guard.updates == ()
    assert modulo().states == (("reach", 0.0),)


def test_a_state_with_a_value_per_element_is_an_error() -> None:
    with pytest.raises(SpecError) as error:
        counting("y")
    assert error.value.diagnostics[0].code == "RX0232"


def test_a_guard_that_depends_on_a_state_is_an_error() -> None:
    with pytest.raises(SpecError) as error:
        lowered(
            "codec c() { per block(4) state seen = 2 send level: int(8) = x / seen receive near y = level + 0 * y"
            " let double = 2 * seen guard = max(y) < double seen = 3 }"
        )
    assert error.value.diagnostics[0].code == "RX0368"


@pytest.mark.slow
@pytest.mark.parametrize("apart", [1e-5, 0.01, 3.0])
def test_an_automatic_unit_follows_the_distance_of_workers(apart: float) -> None:
    """After a few messages the unit fits twice the distance. From then on all checks pass."""
    codec, draw = modulo(), np.random.default_rng(1)
    x = draw.standard_normal(1100).astype(np.float32)
    here, there = States(), States()
    resent = []
    for k in range(short_or_full(40, 120)):
        y = (x + apart * draw.uniform(-1, 1, x.size)).astype(np.float32)
        sent, received = encode(codec, x, (1, k), states=here), encode(codec, y, (2, k), states=there)
        resent.append(int((~passes_check(codec, sent, y)).sum()))
        error = np.abs(decode(codec, sent, x.size, x.dtype, decode_reference(codec, sent, y, x)) - x).max()
        update_states(codec, sent, y, there)
        update_states(codec, received, x, here)
    assert sum(resent[8:]) == 0
    assert (resent[0] > 0) == (apart > 1e-4), "the initial unit is a millionth of the largest value"
    assert error < 1.1 * 2 * apart / 127 + 1e-6


def test_the_unit_of_equal_workers_stays_representable() -> None:
    codec, x, states = modulo(), np.linspace(-2, 2, 512).astype(np.float32), States()
    for k in range(50):
        message = encode(codec, x, (1, k), states=states)
        assert passes_check(codec, message, x).all()
        update_states(codec, message, x, states)
    zeros = np.zeros(20, np.float32)
    assert not decode(codec, encode(codec, zeros), 20, np.float32, zeros).any()


@pytest.mark.parametrize("c", [0.01, 1.0, 3.7, 1e6, 1e-20])
def test_values_that_differ_in_sign_only_are_told_apart(c: float) -> None:
    """With the initial unit, c and -c have the same residue, and their quotients are equal modulo 2^10."""
    x = np.full(700, c, np.float32)
    x[::3] *= -1
    for own in (x, -x):
        assert not passes_check(modulo(), encode(modulo(), own), -own).any()
        assert passes_check(modulo(), encode(modulo(), own), own).all()
