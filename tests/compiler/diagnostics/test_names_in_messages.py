"""No message names a variable that the user hasn't written."""

import re
from collections.abc import Iterator
from itertools import product

import pytest
from cases import one_in

from relaxc.compiler import pipeline
from relaxc.compiler.spec import library
from relaxc.compiler.spec.parameter_kinds import nested_statements, parameter_kinds
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import SpecError

UNSUITABLE = {"codec": ("1bit",), "topology": ("random_pairs",), "delay": ("20", "async"), "period": ("1",)}
"""Arguments that many algorithms can't work with, by the kind of the parameter."""


def messages(text: str) -> str:
    """Return all words of the errors and warnings of a spec, except for the comments that are shown as cautions."""
    try:
        found = pipeline.to_accepted(pipeline.to_spec(pipeline.read_spec(text), {})).warnings
    except SpecError as error:
        found = error.diagnostics
    parts = ((d.message, *(label.text for label in d.labels), *d.notes, d.help) for d in found if d.code != "RX0334")
    return "\n".join(part for each in parts for part in each if part)


def names_in(message: str) -> set[str]:
    return set(re.findall(r"[`(](\w+)[`)]", message))


def variables(body: tuple[tree.Statement, ...]) -> Iterator[str]:
    for statement in body:
        if isinstance(statement, tree.State | tree.Let):
            yield statement.name
        yield from variables(nested_statements(statement))


@pytest.mark.parametrize("name", one_in(3, [name for name in library.specs() if library.is_algorithm(name)]))
def test_the_variables_of_the_library_are_not_named(name: str) -> None:
    file = library.spec(name)
    assert file is not None
    (algorithm,) = [item for item in file.items if isinstance(item, tree.Algorithm) and item.name == name]
    for parameter, kind in parameter_kinds(algorithm, {}).items():
        for value in UNSUITABLE.get(kind, ()):
            message = messages(f"relax with {name} {{ {parameter} = {value} }}")
            assert names_in(message).isdisjoint(variables(algorithm.body)), message


@pytest.mark.parametrize("quantity", one_in(3, ["gradients", "updates", "weights"]))
def test_a_statement_is_described_by_its_clauses(quantity: str) -> None:
    further = ("topology = shift_one", "every = geometric(2)", "every = staggered(2)")
    for codec, delay, clause in product(("1bit", "minmax(1)"), ("0", "3", "async"), further):
        message = messages(f"relax {quantity} {{ compress = {codec}, delay = {delay}, {clause} }}")
        assert names_in(message).isdisjoint({"late", "period", "seen", "around", "change", "heard", "fresh"}), message
        assert "gamma" not in message


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (
            "every 2 { let q = 1  weight *= q }  every 3 { let q = encode(weight, 8bit) }",
            "the encoded message `q` is never sent",
        ),
        (
            "weight += decode(delay(encode(weight, 8bit), 1))",
            "the encoded message `delay(encode(weight, 8bit), 1)` is never sent",
        ),
    ],
)
def test_a_let_that_the_compiler_has_named_has_the_words_of_the_user(body: str, expected: str) -> None:
    assert expected in messages(f"algorithm mine() {{ step  {body} }} relax with mine")
