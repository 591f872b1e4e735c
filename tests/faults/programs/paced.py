"""A worker of test_paced_members.py: a paced loop with a membership, whose steps take `seconds`."""

import os
import signal
import time

import control
import torch

from relaxc.training.worker.pace import Pace


def paced(job, log):
    """If the job says `dies`, the worker is killed within an iteration that it skips, once the run has three members."""
    measure = Pace.measure
    Pace.measure = lambda pace, _: measure(pace, job["seconds"])  # on a busy machine, all workers are equally slow
    membership = control.join_run(job, log, min_workers=1)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.Adam(model.parameters())
    computed = None

    def rate(_):
        skips = computed is not None and computed != relaxed.iterations - 1 and relaxed.stats()["skipped"] > 12
        if job.get("dies") and skips and membership.workers == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return 1.0

    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    relaxed = job["plan"].attach(model, optimizer, membership=membership, state=[scheduler])
    for computed in relaxed.paced(10**9, scheduler):
        model(torch.randn(4, 8)).square().mean().backward()
        time.sleep(job["seconds"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if relaxed.every(24):
            anchor = model.weight.tolist()
            common = [computed, scheduler.last_epoch, anchor]
            log("period", common=common, workers=membership.workers, skipped=relaxed.stats()["skipped"])
