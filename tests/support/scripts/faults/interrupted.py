"""A worker of member_runs.py: an ordinary loop with a real membership, and a fault at a chosen place."""

import ctypes
import dataclasses
import os
import signal
import threading
import time
import zlib
from contextlib import suppress
from pathlib import Path

import control
import loops
import msgspec
import torch
from torch import nn
from waiting import until

from relaxc.comm import collectives
from relaxc.errors import WorkerLost
from relaxc.tools.hosts import in_host
from relaxc.worker.state.tensor_entries import entries

PLACES = {
    "step": "torch.optim.Adam.zero_grad",
    "agreeing": "relaxc.elastic.membership.Membership._agree",
    "connecting": "relaxc.comm.group_addresses._decode_addresses",
    "state_transfer": "relaxc.elastic.state_transfer.broadcast_object",
    "every": "relaxc.attach.attached_plan.AttachedPlan.every",
    "consensus": "relaxc.worker.consensus.consensus",
    "clipping": "relaxc.worker.replicated_gradients.average",
    "detach": "relaxc.attach.attached_plan.AttachedPlan.detach",
}
"""The functions before which a worker can send itself a signal."""


def differing(respect, plan, model):
    """Return the plan, the optimizer and the `state=` of a worker that differs from the run in one respect, if any."""
    if respect == "dtype":
        model.double()
    if respect == "memory format":
        model[0].weight.data = model[0].weight.data.T
    parameters = list(model.parameters())
    groups = [parameters[::2], parameters[1::2]] if respect == "groups" else [parameters]
    optimizer = (torch.optim.RAdam if respect == "optimizer" else torch.optim.Adam)(
        [{"params": group} for group in groups], lr=0.01
    )
    if respect in {"connections", "buckets"}:  # neither is part of the plan's hash
        change = {"connections": 2} if respect == "connections" else {"first_bucket_bytes": 10**6}
        plan = dataclasses.replace(plan, manifest=msgspec.structs.replace(plan.manifest, **change))
    return plan, optimizer, [torch.optim.lr_scheduler.LinearLR(optimizer)] if respect == "state" else []


def send_once(what, armed):
    """As a donor, send one bad message in place of the description of the state."""
    from relaxc.elastic import state_transfer_messages

    def send_object(value, rank, groups):
        if not armed.exists() or not isinstance(value, dict):
            return collectives.send_object(value, rank, groups)
        armed.unlink()
        if what == "shapes":
            return collectives.send_object(
                value | {"trained": [t.reshape(1, -1) for t in value["trained"]]}, rank, groups
            )
        if what == "large tensor":
            return collectives.send_object([torch.empty(1 << 60, dtype=torch.uint8, device="meta")], rank, groups)
        collectives.send(torch.tensor([1 << 60 if what == "large object" else 9]), rank, groups, collectives.SIZE_TAG)
        return collectives.send(torch.ones(9, dtype=torch.uint8), rank, groups)

    state_transfer_messages.send_object = send_object


def stop_in_large_message(log):
    """As a new member, stop when the large messages of the state begin. Together they exceed the sockets' buffers."""
    from relaxc.elastic import state_transfer_messages

    def receive_each(tensors, rank, groups):
        for tensor in collectives.receive_each(tensors, rank, groups):
            if tensor.nbytes == state_transfer_messages.MESSAGE_BYTES:
                log("fault")
                signal.raise_signal(signal.SIGSTOP)
            yield tensor

    state_transfer_messages.receive_each = receive_each


def set_up_process(job):
    """Enter the namespaces of a host, and set variables of the environment and constants of relaxc."""
    os.environ.update(job.get("environment", {}), LOCAL_RANK=job["name"])
    for path in job.get("namespaces", ()):
        in_host.enter(path)
    if "sends" in job:
        send_once(job["sends"], job["folder"] / "armed")


def cause_fault(job, log, relaxed, *saved):
    """Do what the job says. A worker that `waits` does so only when the test tells it to go on."""
    if "saves" in job:
        loops.save(Path(job["saves"]), *saved)
    log("fault", iteration=relaxed.iterations)
    if "waits" in job:
        log.wait_for("go")
    if "holds_gil" in job:
        ctypes.PyDLL(None).sleep(job["holds_gil"])
        log("held")
    elif "hangs" in job:
        time.sleep(1000)
    elif "detaches" in job:
        job["leaves"] = True
    else:
        signal.raise_signal(job["signal"])


def pause_for_leave(membership, log):
    """After a SIGTERM, pause where the product only leaves the other workers some time: see test_sick_members.py."""
    if membership.end.terminated_at is not None and not log.told("go"):
        log.wait_for("go")
    if membership.iteration >= membership.current.last_iteration:
        log("last iteration")
        log.wait_for("leave")


def log_announced_leave(membership, log):
    until(lambda: membership.current.last_iteration < float("inf"))
    log("announced")


def make_model(job):
    torch.manual_seed(zlib.crc32(job["name"].encode()))
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(3)))
    if job.get("every"):  # consensus() exchanges nothing unless something differs between the workers
        model.append(nn.BatchNorm1d(50, affine=False))
    if "buffer_elements" in job:
        model.register_buffer("large", torch.randn(job["buffer_elements"]))
    return model


def member(job, log):
    """Train until the test ends the run. After `pauses_at` iterations, wait until the members change."""
    set_up_process(job)
    membership = control.join_run(job, log, min_workers=2)
    model = make_model(job)
    if job.get("stops_in_large_message"):
        stop_in_large_message(log)
    plan, optimizer, state = differing(job.get("differs"), job["plan"], model)
    if "resumes" in job:
        loops.load(Path(job["resumes"]), model, optimizer)
    relaxed = plan.attach(model, optimizer, membership=membership, state=state)
    log("attached", iteration=relaxed.iterations, of_membership=membership.iteration)
    if "place" in job:
        period, rest = job.get("when", (1, 0))
        control.call_before(
            PLACES[job["place"]], lambda: cause_fault(job, log, relaxed, model, optimizer),
            lambda: control.is_armed(job) and relaxed.iterations % period == rest,
        )  # fmt: skip
    if job.get("pauses_for_leave"):
        threading.Thread(target=log_announced_leave, args=(membership, log), daemon=True).start()
    while not job.get("leaves"):
        if relaxed.iterations >= (last := control.last_iteration(job, relaxed.iterations // 12 * 12 + 24)):
            break
        if job.get("leaves_last") and relaxed.iterations == last - 1:
            job["leaves_last"], membership.current.has_ended = False, True
        model(torch.randn(8, 50)).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        optimizer.step()
        optimizer.zero_grad()
        place = {"view": membership.view.number, "workers": membership.workers, "rank": membership.rank}
        log("step", iteration=relaxed.iterations, aborted=membership.aborted_steps, **place)
        if job.get("every") and relaxed.every(job["every"]):
            log("consensus", iteration=relaxed.iterations)
            with relaxed.consensus(), suppress(WorkerLost):
                relaxed.state_dict()
        if relaxed.iterations == job.get("pauses_at"):
            until(lambda: membership.change_requested)
        if job.get("pauses_for_leave"):
            pause_for_leave(membership, log)
        time.sleep(0.02)
    kept = (e for e in entries(relaxed._worker.connection) if not e.is_error_state(relaxed._worker.scheduled))
    states = [e.unscaled()[:5].tolist() for e in kept if e.key.startswith("state/")]
    relaxed.detach()
    log("detached", weights=[p.flatten()[:5].tolist() for p in model.parameters()], states=states)
