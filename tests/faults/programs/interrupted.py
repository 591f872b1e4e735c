"""A worker of test_interrupted_members.py: an ordinary loop with a real membership, and a signal at a chosen place."""

import ctypes
import os
import pkgutil
import time
import zlib
from pathlib import Path

import torch
from torch import nn

import relaxc
from relaxc.runtime.detection import waits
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


def interrupted(plan, job, log):
    """Train until the run has as many iterations as the file `job["end"]` says."""

    def act():
        if "holds_gil" in job:
            ctypes.PyDLL(None).sleep(job["holds_gil"])
            log("held")
        else:
            os.kill(os.getpid(), job["signal"])

    os.environ["LOCAL_RANK"] = job["name"]
    waits.LONG_WAIT = job.get("long_wait", waits.LONG_WAIT)
    membership = relaxc.membership(job["address"], min_workers=2, silent=job["silent"], timeout=1000)
    torch.manual_seed(zlib.crc32(job["name"].encode()))
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(3)))
    if job.get("every"):  # consensus() exchanges nothing unless something differs between the workers
        model.append(nn.BatchNorm1d(50, affine=False))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    relaxed = plan.attach(model, optimizer, membership=membership)
    log("attached", iteration=relaxed.iterations, of_membership=membership.iteration)
    if "place" in job:
        period, rest = job.get("when", (1, 0))
        armed = Path(job["armed"])
        call_before(job["place"], act, lambda: armed.exists() and relaxed.iterations % period == rest)
    while relaxed.iterations < int(Path(job["end"]).read_text()):
        if job.get("leaves_last") and relaxed.iterations == int(Path(job["end"]).read_text()) - 1:
            job["leaves_last"], membership.current.has_ended = False, True
        model(torch.randn(8, 50)).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        optimizer.step()
        optimizer.zero_grad()
        log("step", iteration=relaxed.iterations, workers=membership.workers)
        if job.get("every") and relaxed.every(job["every"]):
            with relaxed.consensus():
                relaxed.state_dict()
        time.sleep(0.02)
    states = [e.view[:5].tolist() for e in entries(relaxed._attachment.connection) if e.key.startswith("state/")]
    relaxed.detach()
    log("detached", weights=[p.flatten()[:5].tolist() for p in model.parameters()], states=states)
