"""Checks that the model's device has room for what the plan needs, before any of it is allocated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from relaxc.errors import ModelError
from relaxc.manifest import SCRATCH_LIMIT, LaunchPlan, Manifest
from relaxc.protocol.parameters import ITEM_BYTES
from relaxc.runtime.attach_results import ScheduledPlan
from relaxc.runtime.exchange.buffers import BucketState, make_memory
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.schedule.gradients import residual_of
from relaxc.units import format_bytes

META = torch.device("meta")


def check_memory(scheduled: ScheduledPlan) -> None:
    """Raise ModelError (RX0425) if a GPU has too little free memory for the plan."""
    needed = bytes_needed(scheduled) + scratch_needed(scheduled.manifest, scheduled.parameters)
    refuse_full(needed, scheduled.parameters.device)


def refuse_full(needed: int, device: torch.device) -> None:
    if device.type != "cuda":
        return
    free, _ = torch.cuda.mem_get_info(device)
    free += torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    if needed > free:
        raise no_room(needed, free, device)


def no_room(needed: int, free: int, device: torch.device) -> ModelError:
    return ModelError(
        "RX0425",
        f"the plan needs {format_bytes(needed)} on {device} beside the model, and {format_bytes(free)} are free",
        "take a smaller model, or a spec that stores less: `relaxc explain` shows the bytes of each parameter",
    )


def bytes_needed(scheduled: ScheduledPlan) -> int:
    """Bytes of buffers, residuals, states and the messages of the first round.

    The messages that say which parameters were used stay in the memory of the host.
    """
    used_parameters = len(scheduled.schedule.buckets)
    gradients = (piece for piece in scheduled.schedule.pieces if piece.bucket != used_parameters)
    messages = sum(sum(piece.buffers) for piece in (*gradients, *scheduled.program_schedule.pieces))
    return messages + sum(_gradient_bytes(scheduled)) + sum(_program_bytes(scheduled))


def _gradient_bytes(scheduled: ScheduledPlan) -> Iterator[int]:
    schedule = scheduled.schedule
    for parameter, body in zip(scheduled.parameters.parameters, schedule.bodies, strict=True):
        gradient = scheduled.manifest.bodies[body].gradient
        if gradient is None:
            continue
        if gradient.exchange.codec is None or gradient.delay:
            yield parameter.elements * ITEM_BYTES[parameter.dtype] * (gradient.delay + 1)
        residual = residual_of(gradient.exchange, parameter, schedule.workers, schedule.rank)
        yield (residual.worker + residual.owner[1] - residual.owner[0]) * (8 if parameter.dtype == "f64" else 4)


def _program_bytes(scheduled: ScheduledPlan) -> Iterator[int]:
    schedule = scheduled.schedule
    for bucket in scheduled.program_schedule.buckets:
        program = scheduled.manifest.bodies[bucket.body].program
        assert program is not None
        yield state_bytes(
            make_memory(program, bucket, scheduled.parameters.parameters, schedule.workers, schedule.rank, META)
        )


def state_bytes(state: BucketState) -> int:
    residuals = sum(r.worker.tensor.nbytes + r.owner.tensor.nbytes for r in state.residuals)
    return residuals + sum(flat.tensor.nbytes for _, flat in state.named())


def scratch_needed(manifest: Manifest, parameters: ModelParameters) -> int:
    """Bytes of scratch memory of the kernel that needs most: kernels run one after the other.

    Each thread block has room for the largest codec block. There are as many thread blocks as codec blocks, as long as
    they need at most SCRATCH_LIMIT bytes.
    """
    elements: dict[str, list[int]] = {}
    for parameter in parameters.parameters:
        elements.setdefault(parameter.dtype, []).append(parameter.elements)
    dtypes = {kernel.symbol: kernel.dtype for body in manifest.bodies for kernel in body.kernels}
    return max((_scratch(launch, elements.get(dtypes[launch.symbol], [])) for launch in manifest.launches), default=0)


def _scratch(launch: LaunchPlan, elements: Sequence[int]) -> int:
    block_bytes = launch.scratch_bytes(max(elements, default=0))
    blocks = sum(-(-n // (launch.per_block or max(n, 1))) for n in elements)
    return max(block_bytes, min(blocks * block_bytes, SCRATCH_LIMIT))
