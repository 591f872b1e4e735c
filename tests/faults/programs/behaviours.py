"""Behaviours of the workers of a failure test. Each writes a log: lines of JSON with the monotonic time."""

import atexit
import contextlib
import ctypes
import gc
import hashlib
import itertools
import json
import multiprocessing
import os
import signal
import socket
import sys
import time
import traceback
import warnings
import zlib
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")
sys.path.append(str(Path(__file__).parents[2] / "support"))
warnings.filterwarnings("ignore", message=".*fork.*", category=DeprecationWarning)  # forking is what is tested

import msgspec  # noqa: E402
import quick_kernels  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from interrupted import interrupted  # noqa: E402
from paced import paced  # noqa: E402, F401 - a behaviour
from sharded_member import train_shard  # noqa: E402
from torch import nn  # noqa: E402

import relaxc  # noqa: E402
from relaxc.build.runtime_library import load_runtime  # noqa: E402
from relaxc.hosts import in_host  # noqa: E402
from relaxc.runtime.comm import failure, process_groups  # noqa: E402
from relaxc.runtime.membership import agreement  # noqa: E402
from relaxc.runtime.membership.store import serve  # noqa: E402

torch.set_num_threads(1)
load_runtime()
quick_kernels.use(quick_kernels.QUICK)
failure.POLL_INTERVAL, failure.REPORT_TIMEOUT = 0.2, 3.0  # so that tests wait less than users

SPECS = {
    "none": "relax gradients { }",
    "all": "relax gradients { compress = 8bit, feedback = both }",
    "late": "relax gradients { compress = 8bit, delay = 1, compensate = none }",
    "mix": "relax weights { topology = ring }",
    "hypercube": "relax weights { topology = hypercube }",
    "rarely": "relax updates { every = 100 }",
    "late updates": "relax updates { every = 6, delay = 2 }",
    "staggered updates": "relax with late_updates",
    "updates": "relax updates { every = 4, compress = 8bit }",
    "momentum": "relax momentum { warmup = 4, eps = 1 }",  # with a small eps, so short a warm-up can diverge
    "mixed": "relax gradients for ndim < 2\nrelax updates { every = 4 }",
    "choco": "relax weights { topology = ring, compress = 8bit }",
    "ready": "relax weights { topology = ready_pairs(complete), delay = async }",
    "pairs": "relax weights { topology = random_pairs, delay = async }",
    "ring weights": "relax weights { topology = ring, delay = async }",
    "8 bits": (Path(__file__).parents[3] / "specs" / "swarm_8bit.relax").read_text(),
    "adpsgd": (Path(__file__).parents[3] / "specs" / "adpsgd.relax").read_text(),
    "average": """algorithm average {
  step
  let own = weight
  let center = mean(weight)
  after async { weight += center - own }
}
relax with average""",
}
PLANS = {name: relaxc.compile(text) for name, text in SPECS.items()}


class Log:
    def __init__(self, path):
        self.path = Path(path)

    def __call__(self, event, **more):
        with self.path.open("a") as file:
            file.write(json.dumps({"event": event, "time": time.monotonic(), **more}) + "\n")


def make_plan(job):
    """A plan with small buckets, so that a small model has several."""
    plan = PLANS[job["spec"]]
    manifest = msgspec.structs.replace(
        plan.manifest, first_bucket_bytes=2000, bucket_bytes=8000, coded_bucket_bytes=8000
    )
    return type(plan)(manifest, plan.library, plan.runtime)


def make_model():
    torch.manual_seed(7)
    return nn.Sequential(*(nn.Linear(50, 50) for _ in range(5)))


def join(job):
    if job["workers"] > 1 or job.get("store"):
        dist.init_process_group("gloo", init_method=job["store"], rank=job["rank"], world_size=job["workers"])


def run(job):
    """Run a behaviour as a program would, with a log. `brisk` skips the interpreter's own shutdown, which takes a
    second."""
    log = Log(job["log"])
    failure.REPORT_TIMEOUT = job.get("report_timeout", failure.REPORT_TIMEOUT)
    agreement.RETURN_TIME = job.get("return_time", 0.0)
    try:
        globals()[job["behaviour"]](job, log)
        log("end")
    except BaseException as error:
        log("error", kind=type(error).__name__, code=getattr(error, "code", ""), text=str(error))
        if not job.get("brisk"):
            raise
        traceback.print_exc()
        end(1)
    if job.get("brisk"):
        end(0)


def end(status):
    atexit._run_exitfuncs()
    sys.stderr.flush()
    os._exit(status)


def warm_up():
    """Import what torch loads at its first use, once for all workers."""
    model = make_model()
    torch.optim.SGD(model.parameters(), lr=0.01).zero_grad()
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    torch.optim.SGD(model.parameters(), lr=0.01).step()


def step(model, optimizer, rank):
    optimizer.zero_grad()
    x = torch.full((4, 50), 0.1 * (rank + 1))
    (model(x) ** 2).mean().backward()
    optimizer.step()


def train(job, log):
    """Train for `steps` iterations. In iteration `at` this worker does `act`, before or during backward."""
    join(job)
    if "late" in job:
        time.sleep(job["late"])
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with contextlib.ExitStack() as stack:
        if job.get("absent"):
            time.sleep(job["absent"])
            return
        log("attaching")
        relaxed = make_plan(job).attach(model, optimizer, timeout=job["timeout"])
        log("attached")
        if job.get("detach"):
            stack.callback(relaxed.detach)
        for number in range(job["steps"]):
            if number == job.get("at"):
                arrange(job, log, model, relaxed)
            log("step", number=number)
            step(model, optimizer, job["rank"])
            time.sleep(0.02)
        if job.get("consensus"):
            with relaxed.consensus():
                pass
    if job.get("linger"):
        time.sleep(job["linger"])


def finish_early(job, log):
    """Rank 1 has a slow uplink in the last iteration, and ends while its kernel still sends the last message."""
    join(job)
    model = nn.Linear(50, 1000)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    PLANS["none"].attach(model, optimizer, timeout=30)
    for number in range(8):
        if (job["rank"], number) == (1, 7):
            limit_uplink(25_000)
        time.sleep(0.2 * job["rank"])  # rank 0 is ready to receive
        step(model, optimizer, job["rank"])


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
            ACTS[job.pop("act")](job)

    if job.get("inside"):
        model[2].weight.register_hook(act)
    else:
        act()


def die(_job):
    os.kill(os.getpid(), signal.SIGKILL)


def die_with_child(job):
    """Kill this worker, and leave a child process that keeps its connections open."""
    if os.fork() == 0:
        time.sleep(30)
        os._exit(0)
    die(job)


def stop(_job):
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(0.5)  # another thread may receive the signal, and this one must not continue meanwhile


def reset_connections(job):
    """Break the connections of the last process group, which is the group of the asynchronous exchange."""
    process_groups.abort(job["groups"][-1])


def fault(_job):
    raise ValueError("a mistake in the user's code")


def compute(job):
    time.sleep(job["seconds"])


def spin(job):
    end = time.monotonic() + job["seconds"]
    while time.monotonic() < end:
        sum(range(1000))


def hold_gil(job):
    ctypes.PyDLL(None).sleep(job["held"])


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
    """Train without synchronization for `seconds`. After `at` of them this worker does `act`, once an exchange with it
    has started."""
    join(job)
    model = nn.Linear(1000, 100)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if job.get("act") == "reset":
        make, job["groups"] = process_groups._make_group, []
        process_groups._make_group = lambda *arguments: job["groups"].append(make(*arguments)) or job["groups"][-1]
    relaxed = PLANS[job["spec"]].attach(model, optimizer, timeout=job["timeout"])
    exchange, store = relaxed._programs.async_exchanges.exchanges[0], dist.distributed_c10d._get_default_store()
    begun, number = time.monotonic(), 0
    start = exchange._start

    def start_or_act(work, transfer, peers, tag):
        if "act" in job and time.monotonic() - begun > job["at"]:
            while not store.check([f"begun/{tag}/{peer}" for peer, _ in work.peers]):
                time.sleep(0.01)
            log("act")
            ACTS[job.pop("act")](job)
        started = start(work, transfer, peers, tag)
        store.set(f"begun/{tag}/{job['rank']}", "")
        return started

    exchange._start = start_or_act

    def goes_on():
        """With `survivors`, train until each of them has applied three rounds after it has noticed the loss."""
        if "survivors" not in job:
            return time.monotonic() - begun < job["seconds"]
        stats = relaxed.stats()
        if stats["lost_workers"] and stats["applied"] >= job.setdefault("noticed", stats["applied"]) + 3:
            store.set(f"done/{job['rank']}", "")
        return job["rank"] not in job["survivors"] or not store.check([f"done/{rank}" for rank in job["survivors"]])

    while goes_on():
        optimizer.zero_grad()
        model(torch.ones(2, 1000)).mean().backward()
        optimizer.step()
        number += 1
        log("step", number=number, **relaxed.stats())
        time.sleep(0.05)
    with relaxed.consensus():
        log("consensus", weight=model.bias[0].item(), workers=relaxed._programs.async_exchanges.groups.workers)
    relaxed.detach()
    log("stats", **relaxed.stats())


def elastic(job, log):
    """Train in an ordinary loop while the test kills and starts members of the run.

    The loop ends after `steps` iterations of the run, or when a file appears. It calls consensus() `every` so many
    iterations, and accumulates the gradients of two batches if `accumulate` is set. `fault` is one of `FAULTS`, and
    happens when the run has three members. The loop is slow while the run has fewer members than `slow_below`.
    """
    os.environ["LOCAL_RANK"] = job["name"]
    membership = relaxc.membership(job["address"], min_workers=job["min_workers"], silent=1000, timeout=1000)
    torch.manual_seed(zlib.crc32(job["name"].encode()))  # a worker that joins starts with other weights
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(5)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
    if "fault" in job:
        FAULTS[job["fault"]](job, lambda: membership.workers == 3)
    if "slow" in job:
        send_slowly(job)
    relaxed = make_plan(job).attach(model, optimizer, membership=membership, state=[scheduler])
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
    while relaxed.iterations < job.get("steps", 1e9) and not Path(job["until"]).exists():
        if job.get("accumulate"):
            with relaxed.no_sync():
                loss().backward()
        loss().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad(set_to_none=not job.get("keep_gradients"))
        weights = digest(model.parameters())
        log("step", iteration=relaxed.iterations, view=view, workers=membership.workers, weights=weights)
        log("scheduler", ahead=scheduler.last_epoch - relaxed.iterations)
        if "every" in job and relaxed.every(job["every"]):
            with relaxed.consensus():
                log("consensus", iteration=relaxed.iterations, weights=digest(model.parameters()))
        time.sleep(0.2 if membership.workers < job.get("slow_below", 0) else 0.01)
    if "steps" in job:
        relaxed.detach()
        log("detached", weights=digest(model.parameters()))


def store(job, log):
    """Serve the store of a membership, in the network namespace of a host if the job names one."""
    for path in job.get("namespaces", ()):
        in_host.enter(path)
    log("serving", port=(server := serve(job["port"])).port)
    signal.pause()
    del server


def member(job, log):
    interrupted(make_plan(job), job, log)


def die_amid_a_round(job, is_due):
    """End when the first bucket of a program's exchange has been sent, and before the others are."""
    from relaxc.runtime.exchange.transfers import TransferCache

    send_bucket = TransferCache.send_bucket

    def send_and_die(self, sent, bucket):
        send_bucket(self, sent, bucket)
        if is_due():
            time.sleep(0.5)
            die(job)

    TransferCache.send_bucket = send_and_die


def leave_a_round(_job, is_due):
    """End this worker's wait for the first bucket of one round, as a failure elsewhere may do."""
    from relaxc.runtime.exchange.transfers import TransferCache
    from relaxc.runtime.membership.view_monitor import ViewMonitor

    monitors, connect, wait = [], ViewMonitor.__init__, TransferCache.wait

    def connected(self, *arguments):
        connect(self, *arguments)
        monitors.append(self)

    def waited(self, bucket, number, version):
        if is_due():
            TransferCache.wait = wait
            time.sleep(1)  # the others get the result
            monitors[-1].on_failure(-1, -1, -1, "the test ends this wait")
        wait(self, bucket, number, version)

    ViewMonitor.__init__, TransferCache.wait = connected, waited


def die_as_donor(job, is_due):
    """End when another worker asks for this one's state."""
    from relaxc.runtime.state import handover_messages

    send = handover_messages._send
    handover_messages._send = lambda *arguments: die(job) if is_due() else send(*arguments)


FAULTS = {"dies amid a round": die_amid_a_round, "leaves a round": leave_a_round, "dies as donor": die_as_donor}


def send_slowly(job):
    """Take a second for a message of a state, as over a slow link."""
    from relaxc.runtime.state import handover_messages

    send = handover_messages.send

    def sent(*arguments):
        time.sleep(job["slow"] / 10)  # a model of five layers has ten tensors
        send(*arguments)

    handover_messages.send = sent


def digest(tensors):
    return hashlib.sha1(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()[:12]


# --- ends and forks, in one worker or two


def leave(job, log):
    """Train for a few iterations, and end in the way that `way` names."""
    join(job)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    plan = make_plan(job)
    relaxed = plan.attach(model, optimizer, timeout=20)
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
    model = make_model()
    make_plan(job).attach(model, torch.optim.SGD(model.parameters(), lr=0.01), timeout=20)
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
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxed = make_plan(job).attach(model, optimizer, timeout=20)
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
    log("child", status=wait_for(pid, 15))
    child = multiprocessing.get_context("fork").Process(target=sys.exit, args=(7,))
    child.start()
    child.join(15)
    log("child", status=child.exitcode)
    step(model, optimizer, job["rank"])
    relaxed.detach()


def wait_for(pid, seconds):
    """Return the exit status of the child, or "hangs" after killing it."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        found, status = os.waitpid(pid, os.WNOHANG)
        if found:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.05)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    return "hangs"


def shard(job, log):
    train_shard(make_plan(job), job, log)


def again(job, log):
    """Attach and detach repeatedly in one process, on one store and then on a second one."""
    for store in job["stores"]:
        join({**job, "store": store})
        for _ in range(job["times"]):
            model = make_model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            relaxed = make_plan(job).attach(model, optimizer, timeout=20)
            step(model, optimizer, job["rank"])
            relaxed.detach()
        dist.destroy_process_group()
    names = [(task / "comm").read_text().strip() for task in Path("/proc/self/task").iterdir()]
    log("threads", ours=[name for name in names if "relaxc" in name])


def overlapping(job, log):
    """Use the groups {0, 1}, {1, 2} and all three in turn, with a model for each."""
    join(job)
    members = [[0, 1], [1, 2], [0, 1, 2]]
    groups = [dist.new_group(m) for m in members]
    attached = []
    for ranks, group in zip(members, groups, strict=True):
        if job["rank"] in ranks:
            model = make_model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            attached.append((ranks, model, optimizer, make_plan(job).attach(model, optimizer, group=group, timeout=20)))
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
    """The user's group has a timeout of one second, the plan of ten. A delay of three seconds is no failure."""
    from datetime import timedelta

    dist.init_process_group(
        "gloo", init_method=job["store"], rank=job["rank"], world_size=job["workers"], timeout=timedelta(seconds=1)
    )
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    make_plan(job).attach(model, optimizer, timeout=10)
    for number in itertools.count():
        if job["rank"] == 1 and number == 1:
            time.sleep(3)
        step(model, optimizer, job["rank"])
        if number == 2:
            return
