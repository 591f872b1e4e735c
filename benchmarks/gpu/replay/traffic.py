"""Finds the bytes of a call of NCCL or Gloo, for hosts with the recorded number of GPUs or with more."""

from typing import NamedTuple

from benchmarks.gpu.recording import HOSTS, Call, Recording

SENDS = "ncclSend/ncclRecv"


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


def link_traffic_factor(hosts: int, gpus: int) -> float:
    """Return how often an all-reduce sends each byte over a host's link. `gpus` ranks of each host take part."""
    if hosts == 1:
        return 0.0
    ranks = hosts if hosts == 2 and gpus > 2 else hosts * gpus  # NCCL's tree first reduces within each host.
    return 2 * (ranks - 1) / ranks


def nccl_traffic(call: Call, recording: Recording, gpus: int, hosts: int = HOSTS) -> Traffic:
    """Return the bytes of NCCL's rings and trees. The log has the mock NCCL's messages, which go to each rank."""
    name, recorded = call.fields[1], recording.gpus
    near, far = sends_of(call, recording)
    size = max([0, *near, *far])
    senders = recorded if recording.is_divided and not near else 1
    for_others = (gpus - 1) / gpus
    if name == SENDS:
        per_peer = sum(near) / max(1, recorded - 1)
        within_host = for_others * recorded * per_peer if recording.is_divided else (gpus - 1) * per_peer
        return Traffic(within_host, senders * sum(far))
    if name == "ncclAllReduce":
        local = gpus if near or recorded == 1 else 1
        link = senders * link_traffic_factor(hosts, local) * size if far else 0
        return Traffic(2 * (local - 1) / local * size, link)
    if name in ("ncclAllGather", "ncclReduceScatter"):  # A ring passes the parts of all other ranks over the link.
        return Traffic(for_others * recorded * size if near else 0, senders * sum(near + far) if far else 0)
    if name == "ncclBroadcast":  # Each rank passes the bytes on while it receives them.
        return Traffic(size if near else 0, senders * size if far else 0)
    raise ValueError(f"the replay has no cost for {name}; add one to {__name__}")


def gloo_traffic(call: Call, recording: Recording, gpus: int) -> Traffic:
    link, loopback = map(int, call.fields[2:4])
    per_follower = loopback / max(1, recording.gpus - 1)
    return Traffic((gpus - 1) * per_follower, recording.gpus * link if recording.is_divided else link)
