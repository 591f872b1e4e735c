"""A hover explains the words for matrices, and shows the shape of a name. The texts mark the cursor by `|`."""

import pytest

from relaxc.compiler.spec.builtins import MATRIX_FUNCTIONS
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.tools.editor.matrices import MEANINGS, meaning_at, shape_at

SPEC = """
algorithm thin(r = 4) {  # random
  state q = random(columns, r)
  let p = orthonormal(mean(grad @ q))
  let size = norm(p)
  q = mean(grad.T @ p) / size
  grad = p @ q.T
  step
}
relax with thin { r = 25% }
"""


def hover(place: str, spec: str = SPEC) -> tuple[str, str] | None:
    source, offset = Source("my.relax", spec), spec.index(place.replace("|", "")) + place.index("|")
    found = meaning_at(source, offset) or shape_at(source, offset)
    return found and (found[0].text, found[1])


@pytest.mark.parametrize(
    ("place", "word"), [("ortho|normal", "orthonormal"), ("grad |@", "@"), ("grad.|T", ".T"), ("|columns", "columns")]
)
def test_a_word_has_its_meaning(place: str, word: str) -> None:
    assert hover(place) == (word, MEANINGS[word])


@pytest.mark.parametrize(
    ("place", "name", "shape"),
    [
        ("state |q", "q", "(columns, 25%)"),
        ("let |p", "p", "(rows, 25%)"),
        ("norm(|p", "p", "(rows, 25%)"),
        ("|q = mean", "q", "(columns, 25%)"),
        ("|grad.T", "grad", "(rows, columns)"),
    ],
)
def test_a_name_has_its_shape(place: str, name: str, shape: str) -> None:
    assert hover(place) == (name, f"`{name}` has the shape {shape}.")


def test_other_places_have_no_hover() -> None:
    assert [hover(place) for place in ("# |random", "let |size", "|step")] == [None] * 3
    assert hover("let |p", SPEC.replace("grad.T", "grad")) is None


def test_each_function_of_matrices_has_a_meaning() -> None:
    assert MATRIX_FUNCTIONS.keys() <= MEANINGS.keys()
