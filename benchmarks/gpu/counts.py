"""Counts the calls and the bytes of a recorded step."""

from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.gpu.recording import EXCHANGE_THREAD, HOSTS, Call, Recording

SENDS = "ncclSend/ncclRecv"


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
            traffic = nccl_traffic(call, recording)
            total.nccl_groups += 1
            total.host_bytes += traffic.within_host
            total.late_host_bytes += traffic.within_host if is_late else 0
            total.link_bytes += traffic.link
        case "gloo_send", [link, loopback]:
            total.gloo_bytes += int(link) + int(loopback)
            total.link_bytes += int(link) * (recording.gpus if recording.is_divided else 1)


class Traffic(NamedTuple):
    within_host: float
    """The bytes that rank 0 sends to its own host."""
    link: float
    """The bytes that all ranks of its host send to the other host."""


def sends_of(call: Call, recording: Recording) -> tuple[list[int], list[int]]:
    """Return the sizes of the messages that a kernel of NCCL sends to its own host, and to the other host."""
    near, far = [], []
    for message in call.fields[3:]:
        device, size = map(int, message[1:].split(":"))
        if message[0] == ">":
            (near if device < recording.gpus else far).append(size)
    return near, far


def nccl_traffic(call: Call, recording: Recording) -> Traffic:
    """Return the bytes of NCCL's rings and trees. The log has the mock NCCL's messages, which go to each rank."""
    name, gpus = call.fields[1], recording.gpus
    near, far = sends_of(call, recording)
    size = max([0, *near, *far])
    senders = gpus if recording.is_divided and not near else 1
    if name == SENDS:
        return Traffic(sum(near), senders * sum(far))
    if name == "ncclAllReduce":
        local = gpus if near else 1
        ranks = HOSTS if local > 2 else HOSTS * local  # NCCL's tree first reduces within each host.
        return Traffic(2 * (local - 1) / local * size, senders * 2 * (ranks - 1) / ranks * size if far else 0)
    if name in ("ncclAllGather", "ncclReduceScatter"):  # A ring passes the parts of all other ranks over the link.
        return Traffic((gpus - 1) * size if near else 0, senders * sum(near + far) if far else 0)
    if name == "ncclBroadcast":  # Each rank passes the bytes on while it receives them.
        return Traffic(size if near else 0, senders * size if far else 0)
    raise ValueError(f"the bytes of {name} are unknown; add them to {__name__}")
