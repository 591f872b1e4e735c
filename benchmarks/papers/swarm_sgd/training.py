"""One timed run: real workers on emulated hosts train until the average of their weights has reached the target."""

import resource
import time
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from benchmarks.papers.swarm_sgd import task
from benchmarks.papers.swarm_sgd.padding import Padding
from benchmarks.papers.swarm_sgd.recording import Recording
from benchmarks.papers.swarm_sgd.study import DDP, SNAPSHOT_SECONDS, STRAGGLERS, TARGET, Run
from benchmarks.support.workers import FORK, on_workers
from relaxc.build.runtime_library import load_runtime


def measure(run: Run, rate: float, seconds: float, network: str) -> dict[str, object]:
    """Train for at most `seconds` on hosts with this link, and return the measured values of the run.

    Returns:
        - `losses`: the held-out loss of the workers' average weights at each snapshot.
        - `own_loss`: the mean of the held-out losses of the workers' own weights at the last snapshot.
        - `cores`: the mean number of cores that the run and its emulated network kept busy, from start-up to exit.
        - The values of `_train`.
    """
    model = task.new_model(run.seed)
    task.images(), load_runtime()  # once, before the workers are forked
    plan = None if run.algorithm == DDP else relaxc.compile(run.spec)
    optimizer = task.new_optimizer(model.parameters(), rate)
    recording = Recording(run.workers, _flat(model), seconds)
    busy, start = _processor_seconds_of_children(), time.monotonic()
    observer = FORK.Process(target=_stop_at_target, args=(model, recording), daemon=True)
    observer.start()
    values = on_workers(partial(_train, run, model, optimizer, plan, recording), run.workers, network)
    observer.join()
    cores = (_processor_seconds_of_children() - busy) / (time.monotonic() - start)
    snapshots = [recording.snapshot(index) for index in range(recording.last + 1)]
    own_loss = sum(task.held_out_loss(model, own) for own in snapshots[-1]) / run.workers
    losses = [round(task.held_out_loss(model, weights.mean(0)), 3) for weights in snapshots]
    return {"rate": rate, **values, "cores": round(cores, 2), "own_loss": round(own_loss, 3), "losses": losses}


def _stop_at_target(model: nn.Module, recording: Recording) -> None:
    """Evaluate each snapshot in a process of its own, for which no worker waits, and end the run at the target."""
    recording.start()
    for index in range(1, recording.last):
        time.sleep(max(0, (index + 0.5) * SNAPSHOT_SECONDS - recording.elapsed()))
        if task.held_out_loss(model, recording.snapshot(index).mean(0)) <= TARGET:
            recording.end_at(index)
            return


def _train(
    run: Run, model: nn.Module, optimizer: torch.optim.Optimizer, plan: relaxc.Plan | None, recording: Recording
) -> dict[str, float]:
    """Train on this worker, and return means over the workers.

    Returns:
        - `step_seconds`: the time of a step.
        - `sleep`: the fraction of the padded time that was left for sleep. Near 0, the cores are the limit.
        - `exchanges`: the asynchronous exchanges that a worker applied, per step.
        - `bytes`: the bytes that a worker's plan sent, per step.
    """
    rank = dist.get_rank()
    batches = task.batches(rank, run.workers, run.data, run.seed)
    if plan:
        module = relaxc.DistributedDataParallel(model, spec=plan, advise=False)
        relaxed = module.attach(optimizer)
    else:
        module, relaxed = DistributedDataParallel(model), None
    # The first backward pass of a forked process is slow, so a spare model takes it before the clock starts.
    task.loss_of(task.new_model(run.seed), next(task.batches(rank, 1, "equal", run.seed))).backward()
    recording.start()
    steps, padding = 0, Padding(rank, run.seed, STRAGGLERS[run.stragglers or "none"])
    while recording.may_begin(steps):
        loss = task.loss_of(module, next(batches))
        padding.sleep()
        loss.backward()
        optimizer.step()
        model.zero_grad()
        recording.save(rank, _flat(model), recording.elapsed())
        steps += 1
    values = {"step_seconds": recording.elapsed() / steps, "sleep": padding.slept / padding.due}
    if relaxed:
        stats = relaxed.stats()
        values["exchanges"] = stats.get("applied", 0) / steps
        values["bytes"] = (stats["bytes_sent"] - stats["control_bytes"]) / steps
        module.detach()
    sums = torch.tensor(list(values.values()), dtype=torch.float64)
    dist.all_reduce(sums)
    return {name: float(f"{total / run.workers:.3g}") for name, total in zip(values, sums.tolist(), strict=True)}


@torch.no_grad()
def _flat(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters())


def _processor_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
