"""A worker of member_runs.py: an ordinary loop with a real membership, and a fault at a chosen place."""

import ctypes
import dataclasses
import importlib
import os
import pkgutil
import time
import zlib
from pathlib import Path

import msgspec
import torch
from torch import nn

import relaxc
from relaxc.hosts import in_host
from relaxc.runtime.comm import objects
from relaxc.runtime.state.entries import entries

PLACES = {
    "step": "torch.optim.Adam.zero_grad",
    "agreeing": "relaxc.runtime.membership.membership.Membership._agree",
    "connecting": "relaxc.runtime.comm.group_addresses._read_all",
    "handover": "relaxc.runtime.state.handover.broadcast_object",
    "every": "relaxc.runtime.session.AttachedPlan.every",
    "consensus": "relaxc.runtime.loop.attachment.Attachment.consensus",
    "clipping": "relaxc.runtime.loop.replicated_gradients.average",
    "detach": "relaxc.runtime.session.AttachedPlan.detach",
}
"""The functions before which a worker can send itself a signal."""


def call_before(place, act, is_due):
    """Call `act` before the first call of a function for which `is_due()` is true."""
    owner_name, _, name = PLACES[place].rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    function = getattr(owner, name)

    def called(*arguments):
        if is_due():
            setattr(owner, name, function)
            act()
        return function(*arguments)

    setattr(owner, name, called)


def differing(respect, plan, model):
    """Return the plan, the optimizer and the `state=` of a worker that differs from the run in one respect, if any."""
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
    from relaxc.runtime.state import handover_messages

    def send_object(value, rank, groups):
        if not armed.exists() or not isinstance(value, dict):
            return objects.send_object(value, rank, groups)
        armed.unlink()
        if what == "shapes":
            return objects.send_object(value | {"trained": [t.reshape(1, -1) for t in value["trained"]]}, rank, groups)
        if what == "large tensor":
            return objects.send_object([torch.empty(1 << 60, dtype=torch.uint8, device="meta")], rank, groups)
        objects.send(torch.tensor([1 << 60 if what == "large object" else 9]), rank, groups, objects.SIZE_TAG)
        return objects.send(torch.ones(9, dtype=torch.uint8), rank, groups)

    handover_messages.send_object = send_object


def set_up_process(job):
    """Enter the namespaces of a host, and set variables of the environment and constants of relaxc."""
    os.environ.update(job.get("environment", {}), LOCAL_RANK=job["name"])
    for path in job.get("namespaces", ()):
        in_host.enter(path)
    for name, value in job.get("patches", {}).items():
        owner, _, attribute = name.rpartition(".")
        setattr(importlib.import_module(owner), attribute, value)
    if "sends" in job:
        send_once(job["sends"], Path(job["armed"]))


def interrupted(plan, job, log):
    """Train until the run has as many iterations as the file `job["end"]` says."""

    def act():
        if "saves" in job:
            relaxed.save(job["saves"])
        log("fault")
        if "holds_gil" in job:
            ctypes.PyDLL(None).sleep(job["holds_gil"])
            log("held")
        elif "hangs" in job:
            time.sleep(1000)
        elif "detaches" in job:
            job["leaves"] = True
        else:
            os.kill(os.getpid(), job["signal"])

    set_up_process(job)
    membership = relaxc.membership(
        job["address"], min_workers=job.get("min_workers", 2), silent=job["silent"], timeout=job.get("timeout", 1000)
    )
    torch.manual_seed(zlib.crc32(job["name"].encode()))
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(3)))
    if job.get("every"):  # consensus() exchanges nothing unless something differs between the workers
        model.append(nn.BatchNorm1d(50, affine=False))
    plan, optimizer, state = differing(job.get("differs"), plan, model)
    relaxed = plan.attach(model, optimizer, membership=membership, state=state)
    if "resumes" in job:
        relaxed.resume(job["resumes"])
    log("attached", iteration=relaxed.iterations, of_membership=membership.iteration)
    if "place" in job:
        period, rest = job.get("when", (1, 0))
        armed = Path(job["armed"])
        call_before(job["place"], act, lambda: armed.exists() and relaxed.iterations % period == rest)
    while relaxed.iterations < int(Path(job["end"]).read_text()) and not job.get("leaves"):
        if job.get("leaves_last") and relaxed.iterations == int(Path(job["end"]).read_text()) - 1:
            job["leaves_last"], membership.current.has_ended = False, True
        model(torch.randn(8, 50)).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        optimizer.step()
        optimizer.zero_grad()
        place = {"view": membership.view.number, "workers": membership.workers, "rank": membership.rank}
        log("step", iteration=relaxed.iterations, left_out=membership.left_out_count, **place)
        if job.get("every") and relaxed.every(job["every"]):
            with relaxed.consensus():
                relaxed.state_dict()
        time.sleep(job.get("pause", 0.02))
    states = [e.view[:5].tolist() for e in entries(relaxed._attachment.connection) if e.key.startswith("state/")]
    relaxed.detach()
    log("detached", weights=[p.flatten()[:5].tolist() for p in model.parameters()], states=states)
