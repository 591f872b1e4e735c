"""Converts the fields of a message to bytes and back, in numpy. protocol/message_layout.py defines the format.

Arrays of values and of bytes have one row for each block.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from relaxc.compiler.numerics.functions import Array
from relaxc.protocol.message_layout import WireType, low_bits, parts, position_bytes


def round_float(value: Array, kind: str) -> Array:
    """Round `value` to the precision of `kind`, with ties to even. The dtype is unchanged."""
    if kind == "bf16":
        return _round_bf16(value)
    return value.astype({"f16": np.float16, "f32": np.float32}[kind]).astype(value.dtype)


def _round_bf16(value: Array) -> Array:
    """Round to bfloat16. Normal values have 8 significant bits, and subnormals are multiples of 2^-133."""
    exact = value.astype(np.float64)
    _, exponent = np.frexp(np.where(np.isfinite(exact), exact, 1.0))
    exponent = np.maximum(exponent - 8, -133)
    rounded = np.ldexp(np.rint(np.ldexp(exact, -exponent)), exponent)
    rounded = np.where(np.abs(rounded) >= 2.0**128, np.copysign(np.inf, exact), rounded)
    return np.where(np.isfinite(exact), rounded, exact).astype(value.dtype)


def as_received(value: Array, wire: WireType) -> Array:
    """The value that a receiver reads from the field."""
    if wire.bits:
        return _to_clamped_int(value, wire).astype(value.dtype)
    return value if wire.kind == "real" else round_float(value, wire.kind)


def _to_clamped_int(value: Array, wire: WireType) -> Array:
    """`value` as integers in the range of a uint or int."""
    low, high = (0, 2**wire.bits - 1) if wire.kind == "uint" else (-(2 ** (wire.bits - 1)), 2 ** (wire.bits - 1) - 1)
    return np.where(np.isnan(value), 0, np.clip(np.trunc(value), low, high)).astype(np.int64)


def field_to_bytes(value: Array, wire: WireType) -> Array:
    """Return the bytes of a field of the type `wire` that holds `value`."""
    if wire.bits:
        return _pack(_to_clamped_int(value, wire) & (2**wire.bits - 1), wire.bits)
    received = np.where(np.isnan(value), value.dtype.type(np.nan), as_received(value, wire))
    if wire.kind == "bf16":
        return (received.astype("<f4").view("<u4") >> 16).astype("<u2").view(np.uint8)
    kind = {"f32": "<f4", "f16": "<f2", "real": f"<f{value.itemsize}"}[wire.kind]
    return np.ascontiguousarray(received.astype(kind)).view(np.uint8)


def field_from_bytes(message: Array, wire: WireType, items: int, real: np.dtype[Any]) -> Array:
    """Decode a field into an array of shape (blocks, items)."""
    if wire.bits:
        levels = _unpack(message, wire.bits, items)
        if wire.kind == "int":
            levels = np.where(levels >= 2 ** (wire.bits - 1), levels - 2**wire.bits, levels)
        return levels.astype(real)
    if wire.kind == "bf16":
        return (message.view("<u2").astype("<u4") << 16).view("<f4").astype(real)
    return message.view({"f32": "<f4", "f16": "<f2", "real": f"<f{real.itemsize}"}[wire.kind]).astype(real)


def positions_to_bytes(indices: Array, items: int) -> Array:
    """Encode sorted indices in [0, items) with Elias-Fano coding (see protocol/message_layout.py)."""
    blocks, count = indices.shape
    bits = low_bits(count, items)
    low = indices[:, :, None] >> np.arange(bits) & 1
    high = np.zeros((blocks, count + (items - 1 >> bits)), np.uint8)
    np.put_along_axis(high, (indices >> bits) + np.arange(count), 1, axis=1)
    strings = [low.reshape(blocks, -1).astype(np.uint8), high]
    return np.concatenate([np.packbits(string, axis=1, bitorder="little") for string in strings], axis=1)


def positions_from_bytes(message: Array, count: int, items: int) -> Array:
    """Return the `count` indices of each block. This is the inverse of `positions_to_bytes`."""
    bits, (low_bytes, high_bytes) = low_bits(count, items), position_bytes(count, items)
    low = np.unpackbits(message[:, :low_bytes], axis=1, count=count * bits, bitorder="little")
    high = np.unpackbits(message[:, low_bytes : low_bytes + high_bytes], axis=1, bitorder="little")
    upper = np.nonzero(high)[1].reshape(-1, count) - np.arange(count)
    lower = (low.reshape(len(message), count, bits).astype(np.int64) << np.arange(bits)).sum(axis=2)
    return np.asarray((upper << bits) + lower)


def _pack(levels: Array, bits: int) -> Array:
    """Pack levels as protocol/message_layout.py defines it.

    Each integer is split into parts, which are packed separately. For a part of p bits, element `i + k * stride` is
    stored in byte i at bit offset `k * p`.
    """
    blocks, items = levels.shape
    out, shift = [], 0
    for part in parts(bits):
        stride = -(-items * part // 8)
        padded = np.zeros((blocks, 8 // part * stride), np.int64)
        padded[:, :items] = levels >> shift & (2**part - 1)
        planes = padded.reshape(blocks, 8 // part, stride)
        out.append((planes << (part * np.arange(8 // part))[:, None]).sum(axis=1).astype(np.uint8))
        shift += part
    return np.concatenate(out, axis=1)


def _unpack(message: Array, bits: int, items: int) -> Array:
    levels = np.zeros((message.shape[0], items), np.int64)
    begin = shift = 0
    for part in parts(bits):
        stride = -(-items * part // 8)
        plane = message[:, begin : begin + stride].astype(np.int64)
        values = np.concatenate([plane >> k * part & (2**part - 1) for k in range(8 // part)], axis=1)
        levels |= values[:, :items] << shift
        begin, shift = begin + stride, shift + part
    return levels
