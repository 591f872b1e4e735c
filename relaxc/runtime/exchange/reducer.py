"""Hands the transfers of the buckets of gradients to the C++ reducer, which starts them while backward() runs."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from relaxc.build import native
from relaxc.protocol.parameters import Parameter
from relaxc.runtime.exchange.buffers import HOST
from relaxc.runtime.exchange.kernel_calls import BoundBucket
from relaxc.runtime.exchange.transfers import TransferCache, runtime_piece
from relaxc.schedule.actions import Piece
from relaxc.schedule.peers import ALL_RANKS


def make_reducer(
    engine: native.Engine, buckets: Sequence[BoundBucket], used_parameters: Piece | None,
    parameters: Sequence[Parameter], sources: Sequence[native.GradientSource],
) -> native.GradientReducer:  # fmt: skip
    """Make the runtime's GradientReducer, which runs the transfers of `buckets` on `engine` as one job.

    The reducer hooks into all `parameters`, also if they are in no bucket: programs need the end of backward(), too.
    """
    transfers = TransferCache(engine)
    pieces = [piece for bucket in buckets for piece in transfers.bound_transfer(bucket, 0, ALL_RANKS, 0).pieces]
    if used_parameters is not None:  # the host reads these flags
        flags = [torch.zeros(size, dtype=torch.uint8, device=HOST) for size in used_parameters.buffers]
        pieces.append(runtime_piece(used_parameters, flags, lambda _action: None))
    reducer = native.GradientReducer(engine, engine.make_exchange(pieces))
    exchanged = {p: source for bucket in buckets for p, source in bucket.kernel_sources.items()}
    for parameter, source in zip(parameters, sources, strict=True):
        reducer.add_parameter(exchanged.get(parameter.number, source), parameter.name)
    for bucket in buckets:
        (transfer,), (buffers,), (kept,) = (
            bucket.program.transfers,
            bucket.memory.exchange_buffers,
            bucket.memory.residuals,
        )
        numbers, is_encoded = list(bucket.bucket.parameters), transfer.exchange.codec is not None
        residuals = [(kept.worker.view(p), kept.owner.view(p), kept.owner.owned_from[p]) for p in numbers]
        reducer.add_bucket(numbers, is_encoded, transfer.delay, [flat.tensor for flat in buffers], residuals)
    return reducer
