"""The behaviours of the workers that worker_processes.py starts. Each gets its `job` and its `log`."""

import atexit
import contextlib
import ctypes
import dataclasses
import gc
import hashlib
import itertools
import multiprocessing
import os
import signal
import socket
import sys
import time
import traceback
import warnings
import weakref
import zlib
from pathlib import Path
from unittest.mock import Mock

import control
import torch
import torch.distributed as dist
from interrupted import member  # noqa: F401 - a behaviour
from sharded_member import shard  # noqa: F401 - a behaviour
from torch import nn
from waiting import until
from worker_processes import NEVER

import relaxc
from relaxc.comm import process_groups
from relaxc.elastic.store import serve
from relaxc.tools.hosts import in_host


def run(job):
    """Run a behaviour, and end the process. The interpreter's own shutdown takes a second, so it needs `shuts_down`."""
    log, status = control.Log(job["log"]), 0
    torch.set_num_threads(1)
    control.patch(job.get("patches", {}))
    try:
        globals()[job["behaviour"]](job, log)
    except BaseException as error:  # noqa: BLE001 - as the interpreter does
        log("error", kind=type(error).__name__, code=getattr(error, "code", ""), text=str(error))
        traceback.print_exc()
        sys.last_value, status = error, 1
    if job.get("returns") and not status:
        return  # multiprocessing ends a forked worker without atexit
    skip_operator_cleanup()
    if job.get("shuts_down"):
        atexit.unregister(gc.freeze)  # see sitecustomize.py: this worker must free its objects at exit
        ctypes.pythonapi.Py_Exit(status)  # multiprocessing would call os._exit
    atexit._run_exitfuncs()
    sys.stderr.flush()
    os._exit(status)


def skip_operator_cleanup():
    """Skip torch's operator cleanup at exit. The cleanup takes longer than most workers spend training."""
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if getattr(entry.func, "__module__", None) == "torch.library":
            finalizer.detach()


def make_model():
    torch.manual_seed(7)
    return nn.Sequential(*(nn.Linear(50, 50) for _ in range(5)))


def join(job):
    """Make the default process group, and return its store."""
    store = dist.TCPStore("127.0.0.1", job["port"], is_master=job["rank_0_hosts"] and job["rank"] == 0)
    dist.init_process_group("gloo", store=store, rank=job["rank"], world_size=job["workers"])
    return store


def attach(job, model=None, timeout=NEVER, **options):
    """Return a model, its optimizer and the attached plan."""
    model = make_model() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    return model, optimizer, job["plan"].attach(model, optimizer, timeout=timeout, **options)


def step(model, optimizer, rank):
    optimizer.zero_grad()
    x = torch.full((4, 50), 0.1 * (rank + 1))
    (model(x) ** 2).mean().backward()
    optimizer.step()


def train(job, log):
    """Train for three iterations, and wait for all workers. Then do `act`, and train for `steps` more iterations.

    `timeout` applies only to the later iterations. A worker with `inside` acts during backward.
    """
    join(job)
    is_ready = False
    on_wait = "relaxc.comm.failure.FailureMonitor.on_wait"
    control.call_before(on_wait, lambda: log("waiting"), lambda: is_ready)
    model, optimizer, relaxed = attach(job)
    for _ in range(3):
        step(model, optimizer, job["rank"])
    # If a worker stopped before it has sent its flags, the others would wait for these, and not in an exchange.
    relaxed._worker._unused_parameters.drain()
    control.wait_until_all_are_ready(job, relaxed)
    is_ready = True
    if "timeout" in job:
        control.set_timeout(relaxed, job["timeout"])
    arrange(job, log, model, relaxed)
    for _ in range(job.get("steps", 10)):
        step(model, optimizer, job["rank"])
    if job.get("consensus"):
        with relaxed.consensus():
            pass
    if job.get("detach"):
        relaxed.detach()
    if job.get("lingers"):
        log.wait_for("go")


def arrive(job, log):
    """Attach and make a step. A `late` worker first waits until the test tells it to go on."""
    join(job)
    if job.get("late"):
        log.wait_for("go")
    control.call_before("relaxc.comm.failure_detector.WaitLog.update", lambda: log("waiting"), lambda: True)
    model, optimizer, relaxed = attach(job, timeout=job.get("timeout", NEVER))
    step(model, optimizer, job["rank"])
    relaxed.detach()


def finish_early(job, log):
    """Rank 1 has a slow uplink in the last iteration, and ends while its kernel still sends the last message."""
    join(job)
    model, optimizer, _ = attach(job, nn.Linear(50, 1000))
    for number in range(8):
        if (job["rank"], number) == (1, 7):
            limit_uplink(25_000)
        time.sleep(0.2 * job["rank"])  # rank 0 is ready to receive; else the test passes more easily
        step(model, optimizer, job["rank"])


def end_without_detach(job, log):
    """Worker 0 begins its last step when the test tells it. Worker 1 logs when it waits for this step at its exit."""
    if "address" in job:
        membership, wait = relaxc.membership(job["address"], min_workers=2), "relaxc.elastic.membership.ask"
    else:
        membership, wait = None, "relaxc.comm.failure.FailureMonitor.deliver"
        join(job)
    model, optimizer, relaxed = attach(job, check_every=job["steps"], membership=membership)
    for number in range(job["steps"]):
        if (job["rank"], number) == (0, job["steps"] - 1):
            log.wait_for("go")
        step(model, optimizer, job["rank"])
    log("ended", iterations=relaxed.iterations)
    control.call_before(wait, lambda: log("waiting"), lambda: True)


def limit_uplink(bytes_per_second):
    for descriptor in [int(path.name) for path in Path("/proc/self/fd").iterdir()]:
        with contextlib.suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
            copy.setsockopt(socket.SOL_SOCKET, 47, bytes_per_second)  # SO_MAX_PACING_RATE


def arrange(job, log, model, relaxed):
    before = relaxed.stats()["bytes_sent"]

    def act(_grad=None):
        while job.get("inside") and relaxed.stats()["bytes_sent"] == before:
            time.sleep(0.001)  # wait until an exchange has sent data, so that the iteration cannot be undone
        if "act" in job:  # only once: with a delay, a resumed worker may reach the next backward and would stop again
            log("act")
            ACTS[job.pop("act")](job, log)

    if job.get("inside"):
        model[2].weight.register_hook(act)
    else:
        act()


def die(*_):
    signal.raise_signal(signal.SIGKILL)


def die_with_child(_job, log):
    """Kill this worker, and leave a child process that keeps its connections open until the test tells it to go."""
    if os.fork() == 0:
        try:
            log.wait_for("go")
        finally:
            os._exit(0)
    die()


def stop(*_):
    signal.raise_signal(signal.SIGSTOP)  # with os.kill another thread may get the signal, while this one goes on


def reset_connections(job, _log):
    """Break the connections of the last process group, which is the group of the asynchronous exchange."""
    process_groups.abort(job["groups"][-1])


def fault(*_):
    raise ValueError("a mistake in the user's code")


def compute(_job, log):
    log.wait_for("go")


def spin(_job, log):
    while not log.told("go"):
        sum(range(100_000))


def hold_gil(job, log):
    ctypes.PyDLL(None).sleep(job["held"])
    log("held")


ACTS = {
    "hold": hold_gil,
    "reset": reset_connections,
    "die": die,
    "die with child": die_with_child,
    "stop": stop,
    "fault": fault,
    "compute": compute,
    "spin": spin,
}


# --- asynchronous exchanges


def wander(job, log):
    """Train without synchronization. This worker does `act` when a peer has started its third exchange with it.

    `heartbeat_timeout` applies as soon as all workers have attached. In that exchange, the rank `late` finds its peers only after
    a worker is lost, and a worker that `sends_nothing` behaves as if its first message had failed. In
    `detach()`, each poll of a barrier takes `barrier_delay` seconds.
    """
    store = join(job)
    if job.get("act") == "reset":
        make, job["groups"] = process_groups.make_gloo_group, []
        process_groups.make_gloo_group = lambda *arguments: job["groups"].append(make(*arguments)) or job["groups"][-1]
    model, optimizer, relaxed = attach(job, nn.Linear(1000, 100))
    exchange, starts = relaxed._programs.async_exchanges.exchanges[0], itertools.count(1)
    start = exchange._start

    def start_or_act(work, transfer, peers, tag):
        if "act" in job and work.peers and next(starts) >= 3:
            until(lambda: store.check([f"begun/{tag}/{peer}" for peer, _ in work.peers if peer != job.get("late")]))
            log("act")
            ACTS[job.pop("act")](job, log)
        if job.get("sends_nothing") and tag == 2:
            peers = dataclasses.replace(peers, send_to=())
        started = start(work, transfer, peers, tag)
        store.set(f"begun/{tag}/{job['rank']}", "")
        return started

    def match_late(request, match=exchange.matchmaker._match_known_peers):
        found = match(request)
        return None if found and request.round == 2 and len(found.peers) == 3 else found

    exchange._start = start_or_act
    if job.get("late") == job["rank"]:
        exchange.matchmaker._match_known_peers = match_late
    control.wait_until_all_are_ready(job, relaxed)
    if "heartbeat_timeout" in job:
        exchange.matchmaker.detector.heartbeat_timeout = job["heartbeat_timeout"]

    def goes_on():
        """With `survivors`, train until each of them has applied three rounds after it has noticed the loss."""
        if "survivors" not in job:
            return not log.told("end")
        stats = relaxed.stats()
        if stats["lost_workers"] and stats["applied"] >= job.setdefault("noticed", stats["applied"]) + 3:
            store.set(f"done/{job['rank']}", "")
        return job["rank"] not in job["survivors"] or not store.check([f"done/{rank}" for rank in job["survivors"]])

    while goes_on():
        optimizer.zero_grad()
        model(torch.ones(2, 1000)).mean().backward()
        optimizer.step()
        time.sleep(0.02)
    with relaxed.consensus():
        log("consensus", weight=model.bias[0].item(), workers=relaxed._programs.async_exchanges.groups.workers)
        log("stats", **relaxed.stats())  # later, a slow worker might count the finished workers as lost
    barrier, delay = exchange.matchmaker.barrier, job.get("barrier_delay", 0)
    check = barrier._store.check
    barrier._store = Mock(wraps=barrier._store, check=lambda keys: time.sleep(delay) or check(keys))
    relaxed.detach()


def elastic(job, log):
    """Train in an ordinary loop while the test kills and starts members of the run.

    The loop ends after `steps` iterations of the run. It calls consensus() `every` so many iterations, and accumulates
    the gradients of two batches if `accumulate` is set. `fault` is one of `FAULTS`, and happens when the run has three
    members. While the run has fewer members than `awaits`, the loop pauses after three iterations.
    """
    os.environ["LOCAL_RANK"] = job["name"]
    membership = control.join_run(job, log, min_workers=2)
    torch.manual_seed(zlib.crc32(job["name"].encode()))  # a worker that joins starts with other weights
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(5)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
    if "fault" in job:
        FAULTS[job["fault"]](log, membership)
    if job.get("holds_state"):
        control.call_before("relaxc.elastic.state_transfer_messages.send", lambda: log.wait_for("send"), lambda: True)
    relaxed = job["plan"].attach(model, optimizer, membership=membership, state=[scheduler])
    log("attached", iteration=relaxed.iterations)
    view = 0

    def loss():
        random = torch.Generator().manual_seed(100 * relaxed.iterations + membership.rank)
        return model(torch.randn(8, 50, generator=random)).square().mean()

    def first_forward(*_):
        nonlocal view
        if view != membership.view.number:
            view = membership.view.number
            gradients = sum(p.grad is not None for p in model.parameters())
            log("view", number=view, weights=digest(model.parameters()), gradients=gradients)

    model.register_forward_pre_hook(first_forward)
    while relaxed.iterations < job.get("steps", 1e9):
        aborted = membership.aborted_steps
        if relaxed.iterations == job.get("dies_at"):
            die()
        if job.get("accumulate"):
            with relaxed.no_sync():
                loss().backward()
        loss().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad(set_to_none=not job.get("keep_gradients"))
        weights = digest(model.parameters())
        if membership.aborted_steps == aborted:
            log("step", iteration=relaxed.iterations, view=view, workers=membership.workers, weights=weights)
        log("scheduler", ahead=scheduler.last_epoch - relaxed.iterations)
        if "every" in job and relaxed.every(job["every"]):
            with relaxed.consensus():
                log("consensus", iteration=relaxed.iterations, weights=digest(model.parameters()))
        if membership.workers < job.get("awaits", 0) and relaxed.iterations >= 3:
            log("paused")
            until(lambda: membership.change_requested)
        time.sleep(0.01)
    relaxed.detach()
    log("detached", weights=digest(model.parameters()))


def store(job, log):
    """Serve the store of an elastic run, in the network namespace of a host if the job names one."""
    for path in job.get("namespaces", ()):
        in_host.enter(path)
    server = serve(job["port"])
    log("serving")
    signal.pause()
    del server


def die_amid_a_round(_log, membership):
    """End when the first bucket of a program's exchange has been sent, and before the others are."""
    from relaxc.worker.exchange.transfers import TransferCache

    send_bucket = TransferCache.send_bucket

    def send_and_die(self, sent, bucket):
        send_bucket(self, sent, bucket)
        if membership.workers == 3:
            time.sleep(0.5)  # the bucket arrives; else the test passes more easily
            die()

    TransferCache.send_bucket = send_and_die


def leave_a_round(log, membership):
    """End this worker's wait for the first bucket of one round, as a failure elsewhere may do."""
    from relaxc.elastic.member import ViewMonitor
    from relaxc.worker.exchange.transfers import TransferCache

    monitors, connect, wait = [], ViewMonitor.__init__, TransferCache.wait

    def connected(self, *arguments):
        connect(self, *arguments)
        monitors.append(self)

    def waited(self, *arguments):
        if membership.workers == 3:
            TransferCache.wait = wait
            log("round", iteration=membership.iteration + 1)
            log.wait_for("go")
            monitors[-1].on_failure(-1, -1, -1, "the test ends this wait")
        wait(self, *arguments)

    ViewMonitor.__init__, TransferCache.wait = connected, waited


def die_as_donor(_log, membership):
    """End when another worker asks for this one's state."""
    control.call_before("relaxc.elastic.state_transfer_messages._send", die, lambda: membership.workers == 3)


FAULTS = {"dies amid a round": die_amid_a_round, "leaves a round": leave_a_round, "dies as donor": die_as_donor}


def digest(tensors):
    return hashlib.sha1(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()[:12]


# --- ends and forks, in one worker or two


def leave(job, log):
    """Train for a few iterations, and end in the way that `way` names."""
    join(job)
    model, optimizer, relaxed = attach(job)
    for _ in range(3):
        step(model, optimizer, job["rank"])
    if job["way"] == "destroy, detach":
        dist.destroy_process_group()
        relaxed.detach()
    elif job["way"] == "detach, destroy":
        relaxed.detach()
        dist.destroy_process_group()
    elif job["way"] == "destroy":
        dist.destroy_process_group()
        step(model, optimizer, job["rank"])
    elif job["way"] == "drop":
        del relaxed, model, optimizer
        gc.collect()


def drop_result(job, log):
    """Drop the result of attach and the optimizer. Gradients must still be exchanged."""
    join(job)
    model = attach(job)[0]
    gc.collect()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(3):
        step(model, optimizer, job["rank"])
    log("weights", sum=sum(float(p.detach().double().sum()) for p in model.parameters()))


def fork(job, log):
    """Child processes of a training process: of a data loader, of multiprocessing, and one that drops all objects.

    sys.exit in a forked child hangs or crashes if torch has a Gloo group, with relaxc or without it.
    """
    join(job)
    warnings.filterwarnings("ignore", message=".*fork.*", category=DeprecationWarning)  # forking is what is tested
    model, optimizer, relaxed = attach(job)
    step(model, optimizer, job["rank"])
    data = torch.utils.data.TensorDataset(torch.arange(8.0))
    loader = torch.utils.data.DataLoader(data, batch_size=2, num_workers=2, multiprocessing_context="fork")
    log("loaded", values=sorted(float(v) for (batch,) in loader for v in batch))
    pid = os.fork()
    if pid == 0:
        relaxed.detach()
        del relaxed, model, optimizer
        gc.collect()
        os._exit(7)
    log("child", status=os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    child = multiprocessing.get_context("fork").Process(target=sys.exit, args=(7,))
    child.start()
    child.join()
    log("child", status=child.exitcode)
    step(model, optimizer, job["rank"])
    relaxed.detach()


def again(job, log):
    """Attach and detach repeatedly in one process, on one store and then on a second one."""
    for port in (job["port"], job["second_port"]):
        join({**job, "port": port})
        for _ in range(6):
            model, optimizer, relaxed = attach(job)
            step(model, optimizer, job["rank"])
            relaxed.detach()
        dist.destroy_process_group()
    until(lambda: not any("relaxc" in name for name in thread_names()))


def thread_names():
    names = []
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has just ended
            names.append((task / "comm").read_text())
    return names


def overlapping(job, log):
    """Use the groups {0, 1}, {1, 2} and all three in turn, with a model for each."""
    join(job)
    members = [[0, 1], [1, 2], [0, 1, 2]]
    groups = [dist.new_group(m) for m in members]
    attached = []
    for ranks, group in zip(members, groups, strict=True):
        if job["rank"] in ranks:
            attached.append((ranks, *attach(job, group=group)))
    for _ in range(3):
        for _ranks, model, optimizer, _relaxed in attached:
            step(model, optimizer, job["rank"])
    sums = {
        str(ranks): float(sum(p.detach().double().sum() for p in model.parameters())) for ranks, model, *_ in attached
    }
    for *_, relaxed in attached:
        relaxed.detach()
    log("sums", sums=sums)


def other_timeout(job, log):
    """The user's group has a timeout of one second, and the plan has a long one. A delay of two seconds is no failure."""
    join(job)
    control.set_gloo_timeout(dist.group.WORLD, 1)
    model, optimizer, relaxed = attach(job)
    for number in range(3):
        if (job["rank"], number) == (1, 1):
            time.sleep(2)
        step(model, optimizer, job["rank"])
    relaxed.detach()
