"""Checks that the model's device has room for the plan's buffers, before any buffer is allocated."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from relaxc.errors import ModelError
from relaxc.manifest import SCRATCH_LIMIT, LaunchPlan, Manifest
from relaxc.runtime.attach_results import ScheduledPlan
from relaxc.runtime.exchange.buffers import make_memory
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.units import format_bytes

META = torch.device("meta")


def check_memory(scheduled: ScheduledPlan, device: torch.device) -> None:
    """Raises ModelError (RX0425) if a GPU has too little free memory for the plan."""
    needed = bytes_needed(scheduled) + scratch_needed(scheduled.manifest, scheduled.parameters)
    refuse_full(needed + _residual_copies(scheduled), device)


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

    The flags of used parameters don't count, since they stay in the memory of the host.
    """
    buckets = scheduled.schedule.buckets
    messages = sum(sum(piece.buffers) for b in buckets for transfer in b.first_round for piece in transfer.pieces)
    return messages + sum(named.flat.tensor.nbytes for b in buckets for named in make_memory(b, META).named())


def _residual_copies(scheduled: ScheduledPlan) -> int:
    """Bytes of the copies with which tentative exchanges can be undone."""
    buckets = (b for b in scheduled.schedule.program_buckets if any(path.is_tentative for path in b.program.paths))
    residuals = (residual for bucket in buckets for residual in make_memory(bucket, META).residuals)
    return sum(residual.worker.tensor.nbytes + residual.owner.tensor.nbytes for residual in residuals)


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
