"""Verifies that all workers agree on the plan, the model and every message size, before any exchange.

If a worker sends more than its peer expects, the backend aborts the process on a thread of its own, and no error can be
caught. This comparison is the only protection, so it covers every message.

Each worker also determines here whether it has a reason not to use NCCL. comm/transport.py combines the reasons of all
workers.
"""

from __future__ import annotations

import timeit
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch.distributed as dist

from relaxc import version
from relaxc.comm.collectives import checksum, tensors_of
from relaxc.comm.failure import reason_of
from relaxc.comm.network_interface import interface_speed
from relaxc.comm.process_groups import CollectiveError, Gloo, ProcessGroups
from relaxc.comm.rendezvous import during_attach
from relaxc.comm.transport import FAULT_TOLERANT, TransportChoice, Vote, choose_transport
from relaxc.errors import ExchangeError, WorkerLost
from relaxc.plan.enums import ActionKind
from relaxc.plan.manifest import Manifest
from relaxc.plan.schedule.routes import DEFAULT_BANDWIDTH, window_bytes
from relaxc.plan.schedule.transfers import Piece
from relaxc.plan.schedule.transport import LONG_DELAY, OFFLOADED, nccl_drawback, nccl_unsupported_reason
from relaxc.worker.attach_results import CheckedModel, ScheduledPlan
from relaxc.worker.setup.argument_checks import PASS_REPLICAS, AttachOptions, optimizer_signature, part_signature
from relaxc.worker.setup.scheduling import compare_traces, trace_signature
from relaxc.worker.setup.signature import Signature, difference, hash_of
from relaxc.worker.state.in_optimizer import forget_loads, loaded_entry

PART = "their part of a parameter"
MATRIX_DEVICE = "the device of their matrices"

DELAY_REPETITIONS = 10
"""How often a long delay is measured again. The shortest result counts, since a busy machine sometimes answers late."""


class MatrixDeviceError(ExchangeError):
    """Only some workers multiply matrices on a GPU, which rounds differently. All workers can go on with offload."""


class AttachFailedError(ExchangeError):
    """Attaching the plan has failed on one worker, which has reported the failure to all other workers."""


def compare_workers(
    checked: CheckedModel, scheduled: ScheduledPlan, options: AttachOptions, groups: ProcessGroups
) -> tuple[bool, int, TransportChoice]:
    """Compare all workers. Raises ExchangeError (RX0601) on each of them, with the first difference.

    Returns whether all models have equal values, the window in bytes, and the transport, alike on all workers. The
    window is the highest bandwidth of a worker times the longest round trip between a worker and the store.
    """
    vote = transport_vote(checked, scheduled, options, groups)
    is_handed_over = options.is_fault_tolerant  # the workers then take over the donor's state
    signature = model_signature(checked, options.check_every) | schedule_signature(scheduled)
    if is_handed_over:  # they were compared in detail before the workers joined
        signature = {"signature": hash_of(signature)}
    else:
        signature |= optimizer_signature(scheduled.manifest, checked.parameters, checked.training.optimizers)
    messages = _message_sizes(scheduled.schedule.pieces)
    values = 0 if is_handed_over else int(checksum(tensors_of(checked.training.model)))
    answer = {"signature": signature, "spec": scheduled.manifest.spec, "values": values, "latency": groups.latency}
    answer["bandwidth"] = options.bandwidth or interface_speed(DEFAULT_BANDWIDTH)
    answer["trace"] = trace_signature(scheduled.manifest)
    answer["resumes"] = bool(loaded_entry(checked.training.model, checked.training.optimizers))
    answers = _gather(groups, answer | messages | {"vote": vote})
    if failure := _first_failure(answers):
        raise failure
    compare_traces([answer["trace"] for answer in answers])
    if is_handed_over:
        _exclude_minority(answers, groups.rank)
    _compare_signatures([answer["signature"] for answer in answers], [answer["spec"] for answer in answers])
    ranks = range(groups.workers) if scheduled.worker_hosts is None else scheduled.worker_hosts.leaders
    if unequal := next(_unequal_messages([answers[rank] for rank in ranks]), None):
        sender, receiver = (ranks[worker] for worker in unequal)
        raise ExchangeError("RX0601", f"ranks {sender} and {receiver} differ in the sizes of their messages")
    if not (is_handed_over or all(a["resumes"] for a in answers)):  # a restart from a loaded state needs all workers
        forget_loads(checked.training.model, checked.training.optimizers)
    transport = choose_transport([Vote(*a["vote"]) for a in answers], has_gloo=groups.gloo is not Gloo.ABSENT)
    window = window_bytes(max(a["bandwidth"] for a in answers), max(a["latency"] for a in answers))
    return all(a["values"] == values for a in answers), window, transport


@contextmanager
def failing_together(groups: ProcessGroups) -> Iterator[None]:
    """Raises AttachFailedError (RX0601) on all workers if the block fails on any. Collective.

    While they connect, the workers gather messages from each other several times. A worker that fails sends its error
    in the next of these gathers, so all workers learn of it at the same point. On a worker that has failed, the
    `__cause__` of the exception is its own error.
    """
    try:
        yield
        confirm_success(groups)
    except AttachFailedError:
        raise
    except WorkerLost:
        with suppress(WorkerLost):  # A process that fails to connect its host looks lost to the others of this host.
            confirm_success(groups)
        raise
    except Exception as error:
        with suppress(WorkerLost):  # If the connections have broken too, this worker's own error says more.
            raise _first_failure(_gather(groups, {"failure": reason_of(error)})) or error from error
        raise


def confirm_success(groups: ProcessGroups) -> None:
    """Raises AttachFailedError (RX0601) if another worker has failed within `failing_together`. Collective."""
    if failure := _first_failure(_gather(groups, {})):
        raise failure


def _first_failure(answers: Sequence[Mapping[str, Any]]) -> AttachFailedError | None:
    for rank, answer in enumerate(answers):
        if "failure" in answer:
            return AttachFailedError("RX0601", f"the plan could not be attached on rank {rank}: {answer['failure']}")
    return None


def _gather(groups: ProcessGroups, answer: Mapping[str, Any]) -> list[Any]:
    with during_attach(groups.rank, CollectiveError):
        return groups.gather(answer)


def model_signature(checked: CheckedModel, check_every: int) -> dict[str, Any]:
    """Return the part of the signature that a worker knows before it communicates with the others."""
    parameters, training = checked.parameters, checked.training
    matrix_device = checked.device.type if checked.compiled.has_matrices else ""
    return {
        "version of relaxc": version.__version__,
        "plan": checked.compiled.hash[:12],
        "argument of attach": [f"check_every = {check_every}", f"scaler = {training.scaler is not None}"],
        f"{MATRIX_DEVICE} (pass offload=True on all workers or on none)": matrix_device,
        PART: part_signature(parameters),
        "parameter": [
            f"{p.name} {p.dtype}{list(p.shape)} stride {list(t.stride())}"
            for p, t in zip(parameters.parameters, parameters.local, strict=True)
        ],
        "frozen parameter": [f"{name} {t.dtype}{list(t.shape)}" for name, t in parameters.frozen],
        "buffer": [f"{name} {b.dtype}{list(b.shape)}" for name, b in training.model.named_buffers()],
    }


def schedule_signature(scheduled: ScheduledPlan) -> dict[str, Any]:
    parameters, schedule = scheduled.parameters, scheduled.schedule
    settings = [f"{schedule.workers} hosts as workers (worker_per)"] if scheduled.worker_hosts else []
    return {
        "setting": settings,
        "group of the optimizers": [
            f"{p.name} {group.optimizer}.{group.group}"
            for p, group in zip(parameters.parameters, scheduled.optimizer_groups, strict=True)
        ],
        "bucket": [f"{b.dtype} {list(b.parameters)}" for b in schedule.buckets],
        "all-reduce": [str(t.dense_bytes) for b in schedule.buckets for t in b.first_round if t.dense_bytes],
    }


def _message_sizes(pieces: Iterable[Piece]) -> dict[str, dict[int, list[tuple[int, int]]]]:
    """Return the (tag, bytes) of each message, by direction and peer.

    The lists are sorted, since two workers may send and receive in different orders.
    """
    sizes: dict[str, dict[int, list[tuple[int, int]]]] = {"send": {}, "receive": {}}
    for piece in pieces:
        for phase in piece.phases:
            for action in phase:
                if action.kind in (ActionKind.SEND, ActionKind.RECEIVE):
                    message = (action.tag, piece.buffers[action.buffer])
                    sizes[str(action.kind)].setdefault(action.peer, []).append(message)
    return {kind: {peer: sorted(messages) for peer, messages in peers.items()} for kind, peers in sizes.items()}


def _exclude_minority(answers: Sequence[Mapping[str, Any]], rank: int) -> None:
    """Raises ExchangeError if the members of a view differ.

    The members in the minority get RX0601 and end. The others get RX0602, and go on in the next view. If only the
    sizes of the messages between two members differ, the member with the higher rank ends.
    """
    signatures = [answer["signature"] for answer in answers]
    common = max(signatures, key=signatures.count)
    minority = [r for r, each in enumerate(signatures) if each != common]
    different = minority or [max(pair) for pair in _unequal_messages(answers)]
    if rank in different:
        raise ExchangeError(
            "RX0601",
            f"this worker's buckets or messages differ from the others' among {len(answers)} workers",
            "start it again with the plan, model, optimizers and versions of the others",
        )
    if different:
        raise WorkerLost("RX0602", f"rank {different[0]} differs from the other members")


def _compare_signatures(signatures: Sequence[Signature], specs: Sequence[str]) -> None:
    """Raises ExchangeError (RX0601) for the first value in which a worker differs from rank 0.

    `specs` is used only in the error message, because equal plans may come from files with different names.
    """
    first = signatures[0]
    for what in first:
        for rank, signature in enumerate(signatures):
            if items := difference(first[what], signature.get(what, [])):
                if what == "plan":
                    items = (f"{specs[0]} ({items[0]})", f"{specs[rank]} ({items[1]})")
                kind = MatrixDeviceError if what.startswith(MATRIX_DEVICE) else ExchangeError
                raise kind(
                    "RX0601",
                    f"the workers differ in {what}: rank 0 has {items[0]}, rank {rank} has {items[1]}",
                    PASS_REPLICAS if what == PART else "give every worker the same plan, model, optimizer and versions",
                )


def _unequal_messages(answers: Sequence[Mapping[str, Any]]) -> Iterator[tuple[int, int]]:
    """Yield each sender and receiver that differ in the sizes of their messages."""
    for sender, sent in enumerate(answers):
        for receiver, received in enumerate(answers):
            if sent["send"].get(receiver, []) != received["receive"].get(sender, []):
                yield sender, receiver


def transport_vote(
    checked: CheckedModel, scheduled: ScheduledPlan, options: AttachOptions, groups: ProcessGroups
) -> Vote:
    """Return this worker's vote. This is not a collective call."""
    unsupported = _worker_unsupported_reason(checked, options) or nccl_unsupported_reason(
        scheduled.manifest, checked.parameters.sharded
    )
    if unsupported or options.transport != "auto":
        return Vote(options.transport, unsupported)
    if not _has_nccl(options.group):
        return Vote("auto", drawback="the process group has no NCCL")
    return Vote("auto", drawback=nccl_drawback(scheduled.manifest, scheduled.hosts.count, _shortest_delay(groups)))


def need_of_gloo(manifest: Manifest, options: AttachOptions) -> Gloo:
    """Return whether NCCL could carry this plan alone. Other plans send too much in control messages."""
    may_use_nccl = options.transport == "nccl" or (options.transport == "auto" and _has_nccl(options.group))
    suits_nccl = manifest.only_compresses_gradients and not options.offload and not nccl_unsupported_reason(manifest)
    return Gloo.OPTIONAL if may_use_nccl and suits_nccl else Gloo.NEEDED


def prefers_nccl_within_host(checked: CheckedModel, options: AttachOptions) -> bool:
    """Return this process's vote for the mean within its host, which depends neither on the plan nor on the link."""
    if options.transport == "gloo" or checked.parameters.sharded or _worker_unsupported_reason(checked, options):
        return False
    return options.transport == "nccl" or _has_nccl(options.group)


def _worker_unsupported_reason(checked: CheckedModel, options: AttachOptions) -> str:
    if checked.parameters.device.type != "cuda":
        return "the model is not on a CUDA device"
    if options.is_fault_tolerant:  # each change of members connects anew, and NCCL can't abort that safely
        return FAULT_TOLERANT
    if checked.offloads:
        return OFFLOADED
    return "" if dist.is_nccl_available() else "torch was built without NCCL"


def _has_nccl(group: dist.ProcessGroup | None) -> bool:
    """Return whether the user's group has an NCCL backend, such as `nccl` or `nccl2`."""
    backends = dist.get_backend_config(group).split(",")  # such as "cpu:gloo,cuda:nccl"
    return any(backend.startswith("cuda:nccl") for backend in backends)


def _shortest_delay(groups: ProcessGroups) -> float:
    """Return the one-way delay to the store in seconds. One of the workers usually hosts the store."""
    delay = groups.latency
    with during_attach(groups.rank):
        for _ in range(DELAY_REPETITIONS):
            if delay > LONG_DELAY:
                delay = min(delay, timeit.timeit(partial(groups.store.check, ["delay"]), number=1) / 2)
    return delay
