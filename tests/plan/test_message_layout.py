"""The bytes of fields and blocks against values computed by hand."""

import pytest

from relaxc.plan.message_layout import Field, Layout, WireType, parts, position_bytes

MINMAX8 = Layout(
    512,
    (
        Field("low", WireType("f32"), False),
        Field("scale", WireType("f32"), False),
        Field("level", WireType("uint", 8), True),
    ),
)


@pytest.mark.parametrize(("bits", "expected"), [(1, [1]), (3, [1, 2]), (5, [1, 4]), (7, [1, 2, 4]), (8, [8])])
def test_parts(bits: int, expected: list[int]) -> None:
    assert list(parts(bits)) == expected


@pytest.mark.parametrize(
    ("bits", "items", "expected"), [(1, 9, 2), (4, 3, 2), (3, 8, 3), (3, 9, 2 + 3), (8, 5, 5), (7, 1, 3)]
)
def test_bytes_of_packed_fields(bits: int, items: int, expected: int) -> None:
    assert WireType("uint", bits).bytes_of(items, 4) == expected


def test_bytes_of_a_run() -> None:
    assert MINMAX8.bytes_of(0) == 0
    assert MINMAX8.bytes_of(512) == 8 + 512
    assert MINMAX8.bytes_of(1025) == 2 * 520 + 9


def test_bytes_of_uncompressed_values() -> None:
    exact = Layout(512, (Field("value", WireType("real"), True),))
    assert (exact.bytes_of(3, 4), exact.bytes_of(3, 8)) == (12, 24)


@pytest.mark.parametrize("unit", ["tensor", "chunk"])
def test_a_run_per_tensor_or_chunk_is_one_block(unit: str) -> None:
    layout = Layout(0, MINMAX8.fields, unit)
    assert layout.bytes_of(0) == 0
    assert layout.bytes_of(1) == 9
    assert layout.bytes_of(5000) == 8 + 5000
    assert layout.block_of(5000) == 5000 and layout.block_of(0) == 1
    assert MINMAX8.block_of(5000) == 512


@pytest.mark.parametrize(
    ("part", "items", "kept"),
    [(0.01, 1000, 10), (0.01, 50, 1), (0.01, 149, 1), (0.01, 151, 2), (0.5, 1, 1), (3, 2, 2), (3, 100, 3), (1, 9, 1)],
)
def test_elements_that_a_top_keeps(part: float, items: int, kept: int) -> None:
    wire = WireType("top", part=part)
    assert wire.kept(items) == kept
    positions = sum(position_bytes(kept, items))
    assert (wire.bytes_of(items, 4), wire.bytes_of(items, 8)) == (positions + 4 * kept, positions + 8 * kept)


@pytest.mark.parametrize(
    ("count", "items", "expected"),
    [(64, 4096, (48, 16)), (1, 1, (0, 1)), (3, 3, (0, 1)), (10, 1000, (8, 4)), (1, 4096, (2, 1)), (0, 0, (0, 0))],
)
def test_positions_cost_about_two_bits_and_the_logarithm_of_their_distance(
    count: int, items: int, expected: tuple[int, int]
) -> None:
    assert position_bytes(count, items) == expected


def test_the_values_of_a_top_field_cost_what_their_codec_sends() -> None:
    """64 of 4096 elements in 8-bit blocks of 512: 8 bits for each position and each value, and 8 bytes for the block."""

    class Codec:
        layout = MINMAX8

    assert WireType("top", part=64, values=Codec()).bytes_of(4096, 4) == 64 + 8 + 64
