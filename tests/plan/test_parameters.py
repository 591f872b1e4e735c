"""Selectors of parameters."""

import json

import pytest

from relaxc.plan.parameters import Parameter, assign, matches

WEIGHT = Parameter(0, "layers.0.norm.weight", (64,), "bf16")


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        (None, True),
        (("name", "*.norm.*"), True),
        (("name", "norm.*"), False),
        (("name", "layers.[0].norm.weight"), False),  # brackets match themselves
        (("<", "ndim", 2), True),
        (("and", (">=", "numel", 64), ("==", "dtype", ("text", "bf16"))), True),
        (("or", ("==", "dtype", ("text", "f32")), ("not", (">", "ndim", 0))), False),
    ],
)
def test_matches_also_after_a_round_trip_through_json(selector: object, expected: bool) -> None:
    assert matches(selector, WEIGHT) is expected
    assert matches(json.loads(json.dumps(selector)), WEIGHT) is expected


def test_the_first_matching_selector_wins() -> None:
    other = Parameter(1, "head.weight", (8, 8), "f32")
    assert assign([("<", "ndim", 2), ("name", "*weight")], [WEIGHT, other]) == [0, 1]
    assert assign([("<", "ndim", 2)], [WEIGHT, other]) == [0, None]


@pytest.mark.parametrize(
    ("parameter", "rows", "columns"),
    [
        (WEIGHT, 64, 1),
        (Parameter(0, "convolution", (16, 3, 5, 5), "f32"), 16, 75),
        (Parameter(0, "conv1d", (8, 24), "f32", roles=("transposed",)), 24, 8),
        (Parameter(0, "shard", (2, 24), "f32", unsharded_shape=(8, 24)), 8, 24),
    ],
)
def test_rows_and_columns_are_the_outputs_and_inputs_of_the_whole_parameter(
    parameter: Parameter, rows: int, columns: int
) -> None:
    assert matches(("and", ("==", "rows", rows), ("==", "columns", columns)), parameter)
