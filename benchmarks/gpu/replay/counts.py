"""Counts the calls and the bytes of a recorded step. The counts depend on no assumed rate."""

from dataclasses import dataclass

from benchmarks.gpu.recording import EXCHANGE_THREAD, Call, Recording
from benchmarks.gpu.replay.traffic import gloo_traffic, nccl_traffic


@dataclass
class Counts:
    """The calls of rank 0 in a mean step, without those of the model's layers."""

    kernels: float = 0
    """The launches of generated kernels."""
    operators: float = 0
    """torch's operators, and copies within the device."""
    nccl_groups: float = 0
    host_waits: float = 0
    """The loop's waits for the device, for NCCL and for Gloo."""
    host_bytes: float = 0
    """The bytes that NCCL sends within the host."""
    late_host_bytes: float = 0
    """The part of `host_bytes` that is launched after the last gradient."""
    link_bytes: float = 0
    """The bytes that all ranks of the host send over the link."""
    gloo_bytes: float = 0
    """The bytes that Gloo sends, over the link and within the host."""


def count(recording: Recording) -> Counts:
    total = Counts()
    for step in recording.steps[-recording.measured :]:
        last_gradient = max(place for place, call in enumerate(step) if call.kind == "compute")
        total.host_waits += host_waits(step)
        for place, call in enumerate(step):
            add_call(total, call, recording, is_late=place > last_gradient)
    return Counts(**{name: value / recording.measured for name, value in vars(total).items()})


def host_waits(step: list[Call]) -> int:
    """Count the CPU's waits. While an engine blocks, the log has one `wait` for each bucket that it waits for."""
    waits, blocks = 0, False
    for call in step:
        if call.kind in ("blocks", "goes_on"):
            blocks = call.kind == "blocks"
        elif call.thread != EXCHANGE_THREAD:
            waits += call.kind == "sync" or (call.kind == "wait" and blocks)
    return waits


def add_call(total: Counts, call: Call, recording: Recording, is_late: bool) -> None:
    match call.kind, call.fields:
        case "kernel", _:
            total.kernels += 1
        case ("op", _) | ("copy", [_, "on_device", _]):
            total.operators += 1
        case "nccl", _:
            traffic = nccl_traffic(call, recording, recording.gpus)
            total.nccl_groups += 1
            total.host_bytes += traffic.within_host
            total.late_host_bytes += traffic.within_host if is_late else 0
            total.link_bytes += traffic.link
        case "gloo_send", [_, _, link, loopback, _]:
            total.gloo_bytes += int(link) + int(loopback)
            total.link_bytes += gloo_traffic(call, recording, recording.gpus).link
