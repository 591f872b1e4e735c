"""Exchanges for all workers at once, as rows of one array. They give the same bits as exchange.py."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from relaxc.compiler.ir.program import EXACT, Codec, Exchange
from relaxc.compiler.numerics.codecs import NO_KEYS, Blocks, Keys
from relaxc.compiler.numerics.functions import Array
from relaxc.kinds import ExchangeKind
from relaxc.protocol.collectives.routes import gathers, route_for
from relaxc.protocol.ownership import shares
from relaxc.protocol.parameters import Parameter
from relaxc.protocol.topology.registry import Rows as Matrix
from relaxc.reference.exchange import ANY_RANK, Encoded, ExchangeInstance, Residuals, shared_keys, store_residual

Rows = Array
"""An array with a row for each worker."""


@dataclass(frozen=True)
class EncodedBatch:
    """The encoded messages of all workers (exchange.Encoded).

    `input` are the values that were encoded, of shape (workers, elements), and `messages` the bytes, (workers, bytes).
    """

    codec: Codec
    input: Rows
    messages: Rows
    first: int = 0
    shared: Keys = NO_KEYS

    def __len__(self) -> int:
        return len(self.input)

    def __getitem__(self, worker: int) -> Encoded:
        message = self.messages[worker].tobytes()
        return Encoded(self.codec, self.input[worker], message, {}, self.first, self.shared)

    def decoded(self, senders: Array | None = None) -> Rows:
        """The value that each worker decodes from its own message, or from the message of `senders[worker]`."""
        messages = self.messages if senders is None else self.messages[senders]
        return decode_all(self.codec, messages, self.input, self.first, self.shared)


def can_vectorize_codec(codec: Codec) -> bool:
    """Whether this module supports the codec. Codecs with a `guard` or with states run worker by worker."""
    return codec.guard is None and not codec.states


def encode_all(codec: Codec, values: Rows, keys: tuple[Any, Any], first: int, shared: Keys) -> EncodedBatch:
    """Encode a row for each worker. `keys` are arrays of each half of the workers' keys, for codecs that use them."""
    workers = len(values)
    parts = [np.zeros((workers, 0), np.uint8)]
    with np.errstate(all="ignore"):
        for rows, start, _ in _blocks(codec, values):
            blocks = Blocks(codec, rows.shape, values.dtype, keys, first + start, shared, workers)
            parts.append(blocks.encode(rows, {}).reshape(workers, -1))
    return EncodedBatch(codec, values, np.concatenate(parts, axis=1), first, shared)


def decode_all(codec: Codec, messages: Rows, near: Rows, first: int, shared: Keys) -> Rows:
    """Decode a message for each worker, whose own value is in `near`. The result has the shape and type of `near`."""
    workers, out, at = len(near), np.empty_like(near), 0
    size = near.dtype.itemsize
    with np.errstate(all="ignore"):
        for rows, start, count in _blocks(codec, near):
            end = at + codec.layout.block_bytes(rows.shape[1], size) * count
            received = np.ascontiguousarray(messages[:, at:end]).reshape(workers * count, -1)
            blocks = Blocks(codec, rows.shape, near.dtype, NO_KEYS, first + start, shared, workers)
            decoded = blocks.decode(received, rows)
            out[:, start : start + rows.size // workers] = np.broadcast_to(decoded, rows.shape).reshape(workers, -1)
            at = end
    return out


def _blocks(codec: Codec, values: Rows) -> Iterator[tuple[Rows, int, int]]:
    """The full blocks of all workers as rows, then their shorter last blocks.

    Each comes with the first element, and with the number of blocks of a worker.
    """
    elements = values.shape[1]
    block = codec.layout.block_of(elements)
    whole = elements // block * block
    if whole:
        yield np.ascontiguousarray(values[:, :whole]).reshape(-1, block), 0, whole // block
    if whole < elements:
        yield np.ascontiguousarray(values[:, whole:]), whole, 1


def can_vectorize_exchange(exchange: Exchange, values: Rows | EncodedBatch | Sequence[Any]) -> bool:
    """Whether this module supports the exchange. Others run worker by worker."""
    coded = isinstance(values, EncodedBatch)
    if exchange.matrix_rank or (isinstance(values, list) and not isinstance(values[0], float)):
        return False
    if exchange.codec is not None and not can_vectorize_codec(exchange.codec):
        return False
    return gathers(exchange.kind, coded, exchange.route) or exchange.codec is None or exchange.codec.near is None


@dataclass
class VectorizedExchange:
    """An exchange.ExchangeInstance for all workers.

    `keys` are arrays of each half of the workers' keys. `matrix` has the rows of the topology's mixing matrix.
    """

    exchange: Exchange
    values: Rows | EncodedBatch
    residuals: Residuals
    parameter: Parameter
    seed: int
    iteration: int
    keys: tuple[Array, Array]
    matrix: Matrix | None

    def run(self) -> Rows:
        """The result on each worker."""
        route = route_for(self.exchange.route, self.exchange.has_open_route, len(self.residuals.worker))
        if gathers(self.exchange.kind, isinstance(self.values, EncodedBatch), route):
            return self._gather()
        assert not isinstance(self.values, EncodedBatch)
        if self.exchange.codec is None:
            return self._repeat(self._average(summed(self.values)))
        return self._repeat(self._reduce_to_owners(self.values, self.exchange.codec))

    def _repeat(self, row: Array) -> Rows:
        return np.broadcast_to(row, (len(self.values), row.size))

    def _average(self, total: Array) -> Array:
        if self.exchange.kind != ExchangeKind.MEAN:
            return total
        with np.errstate(all="ignore"):
            mean: Array = total * total.dtype.type(1 / len(self.values))
        return mean

    # --- means and sums that are encoded twice

    def _reduce_to_owners(self, values: Rows, codec: Codec) -> Array:
        result: Array = np.zeros_like(values[0])
        workers = len(values)
        for start, stop in shares(self.parameter.number, self.parameter.elements, codec.layout, workers):
            if start < stop:
                result[start:stop] = self._reduce_chunk(values, codec, slice(start, stop))
        return result

    def _reduce_chunk(self, values: Rows, codec: Codec, at: slice) -> Array:
        sent = self._encode(values[:, at], codec, at).decoded()
        return self._encode_result(self._average(summed(sent)), at)

    def _encode_result(self, total: Array, at: slice) -> Array:
        """Encode the sum as its owner does. Return the value that all workers decode."""
        instance = ExchangeInstance(self.exchange, [total], self.residuals, self.parameter, self.seed, self.iteration)
        message = instance.encode(total, at, ANY_RANK, self.exchange.feedback == "both")
        return instance.decode(message.message, at)

    def _encode(self, value: Rows, codec: Codec, at: slice) -> EncodedBatch:
        """Encode the values of all workers, with error feedback if the exchange has it."""
        shared = shared_keys(self.seed, self.iteration, self.parameter)
        if self.exchange.feedback == "none":
            return encode_all(codec, np.ascontiguousarray(value), self.keys, at.start, shared)
        residual: Rows = self.residuals.worker[:, at]  # type: ignore[call-overload]
        with np.errstate(all="ignore"):
            value = value + residual
        messages = encode_all(codec, value, self.keys, at.start, shared)
        with np.errstate(all="ignore"):
            error = value - messages.decoded()
        store_residual(residual, error, codec, self.parameter)
        return messages

    # --- exchanges that are encoded once

    def _gather(self) -> Rows:
        messages = self._messages()
        if self.matrix is None:
            return self._repeat(self._average(summed(messages.decoded())))
        senders, weights = neighbour_table(self.matrix)
        decoded = None if messages.codec.near is not None else messages.decoded()
        return self._average(self._mix(messages, decoded, senders, weights))

    def _messages(self) -> EncodedBatch:
        if isinstance(self.values, EncodedBatch):
            return self.values
        codec = self.exchange.codec or EXACT
        if codec is EXACT and self.exchange.feedback == "none":
            return _PlainBatch(EXACT, self.values, np.zeros((len(self.values), 0), np.uint8))
        return self._encode(self.values, codec, slice(0, self.values.shape[1]))

    def _mix(self, messages: EncodedBatch, decoded: Rows | None, senders: Array, weights: Array) -> Rows:
        """Add on each worker the values that it receives, in rank order.

        `senders` has a column for the first sender of each worker, one for the second, and so on; -1 means no more.
        """
        real = messages.input.dtype
        total = np.zeros_like(messages.input)
        with np.errstate(all="ignore"):
            for column in range(senders.shape[1]):
                sender, weight = senders[:, column], weights[:, column].astype(real).reshape(-1, 1)
                term = (messages.decoded(sender) if decoded is None else decoded[sender]) * weight
                total = term if column == 0 else np.where((sender >= 0).reshape(-1, 1), total + term, total)
        return np.asarray(total)


@dataclass(frozen=True)
class _PlainBatch(EncodedBatch):
    """Plain numbers, which are not encoded."""

    def decoded(self, senders: Array | None = None) -> Rows:
        return self.input if senders is None else self.input[senders]


def summed(rows: Rows) -> Array:
    """The sum of all rows, in rank order."""
    total: Array = rows[0].copy()
    with np.errstate(all="ignore"):
        for row in rows[1:]:
            total += row
    return total


@lru_cache(maxsize=8)
def neighbour_table(matrix: Matrix) -> tuple[Array, Array]:
    """The senders of each worker and their weights, one row for each worker. Missing senders are -1."""
    most = max(len(row) for row in matrix)
    senders, weights = np.full((len(matrix), most), -1), np.zeros((len(matrix), most))
    for worker, row in enumerate(matrix):
        for column, (peer, weight) in enumerate(row):
            senders[worker, column], weights[worker, column] = peer, weight
    return senders, weights
