"""Connects a training loop to each library, as the documentation of the library says.

Each function is a context manager that all workers enter. It changes the loop, whose steps then exchange through the
library. A Gloo process group exists already. DDP and post-local SGD train over this group, and torchft and hivemind
find each other through it. All workers start with the same weights, so no library broadcasts them.
"""

import itertools
import math
import os
import socket
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks, default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.convergence.training import EXACT_STEPS
from benchmarks.end_to_end.baselines.settings import Setting

TIMEOUT = timedelta(minutes=5)
LOW_RANK_BUCKET_MB, MOST_BUCKETS = 100, 5
"""PowerSGD makes three all-reduces for a bucket. The packet headers don't shrink with the model, so PowerSGD gets
larger buckets than DDP's 25 MB."""


class Loop(Protocol):
    """A training loop, real or emulated. The loop calls `module`, which is `model` or its wrapper.

    `scale` is the factor by which an emulated loop has scaled down its model. Buckets shrink by the same factor.
    """

    model: nn.Module
    module: nn.Module
    optimizer: torch.optim.Optimizer
    parameters: list[nn.Parameter]
    scale: int


@contextmanager
def alone(_loop: Loop, _setting: Setting) -> Iterator[None]:
    """Exchange nothing. All workers still compute, so each has the same part of the cores as in other runs."""
    yield


def wrap(loop: Loop, bucket_mb: int = 25) -> DistributedDataParallel:
    options = {"bucket_cap_mb": bucket_mb / loop.scale, "gradient_as_bucket_view": True, "init_sync": False}
    loop.module = DistributedDataParallel(loop.model, **options)
    return loop.module


@contextmanager
def ddp(loop: Loop, _setting: Setting) -> Iterator[None]:
    wrap(loop)
    yield


@contextmanager
def fp16_hook(loop: Loop, _setting: Setting) -> Iterator[None]:
    wrap(loop).register_comm_hook(None, default_hooks.fp16_compress_hook)
    yield


@contextmanager
def powersgd(loop: Loop, setting: Setting) -> Iterator[None]:
    """Train with PowerSGD. The model must fit into a single bucket."""
    state = powerSGD_hook.PowerSGDState(None, setting.rank, start_powerSGD_iter=EXACT_STEPS)
    wrap(loop).register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    yield


@contextmanager
def powersgd_in_buckets(loop: Loop, setting: Setting) -> Iterator[None]:
    """Time PowerSGD without its uncompressed first steps. The rank is scaled down with the width of the model.

    Over Gloo the hook starts the all-reduces of several buckets in an order that differs between the workers. With a
    group for each bucket, the exchange can overlap the backward pass, as it does over NCCL.
    """
    rank = setting.rank // math.isqrt(loop.scale)
    options = {"start_powerSGD_iter": 2, "batch_tensors_with_same_shape": True}
    states = [powerSGD_hook.PowerSGDState(dist.new_group(), rank, **options) for _ in range(MOST_BUCKETS)]

    def hook(_state: None, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if bucket.index() == 0 and bucket.is_last():  # DDP has a single bucket in its first step.
            return debugging_hooks.noop_hook(None, bucket)
        state = states[bucket.index()]
        state.iter = state.start_powerSGD_iter
        return powerSGD_hook.powerSGD_hook(state, bucket)

    wrap(loop, LOW_RANK_BUCKET_MB).register_comm_hook(None, hook)
    yield


@contextmanager
def post_local_sgd(loop: Loop, setting: Setting) -> Iterator[None]:
    """Average the weights once in a period. There is no warm-up with DDP, which would lose time overall."""
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    warnings.filterwarnings("ignore", "When period is 1")  # A period of 1 is used only for the step time.
    averager = PeriodicModelAverager(setting.period, warmup_steps=setting.period - 1)
    loop.optimizer = PostLocalSGDOptimizer(loop.optimizer, averager)
    yield


@contextmanager
def torchft(loop: Loop, setting: Setting) -> Iterator[None]:
    """Train with torchft's DiLoCo, or with Streaming DiLoCo if there are several fragments."""
    os.environ["RUST_LOG"] = "error"
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    rank, workers = dist.get_rank(), dist.get_world_size()
    # Each round waits for a tick of the lighthouse, whose default is 100 ms. Heartbeats queue behind the exchange.
    patience = {"quorum_tick_ms": 10, "heartbeat_timeout_ms": 1000 * TIMEOUT.seconds}
    lighthouse = LighthouseServer("0.0.0.0:0", min_replicas=workers, **patience) if rank == 0 else None
    port = from_rank_0(lighthouse and lighthouse.address().rpartition(":")[2])
    store = dist.TCPStore(own_address(), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(TIMEOUT), load_state_dict=None, state_dict=None, min_replica_size=workers,
        use_async_quorum=False, replica_id=str(rank), rank=0, world_size=1, hostname=own_address(),
        store_addr=own_address(), store_port=store.port, lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port}",
        init_sync=False, timeout=TIMEOUT, quorum_timeout=TIMEOUT, heartbeat_interval=timedelta(seconds=10),
    )  # fmt: skip
    manager.start_quorum()  # connects the workers before the clock starts
    parts = divided(loop.parameters, setting.fragments)
    options = {"pin_memory": False, "use_bucketization": True}
    options |= {"fragment_sync_delay": setting.delay, "fragment_update_alpha": setting.keep}
    outer = [outer_optimizer(part, setting) for part in parts]
    with DiLoCo(manager, parts, loop.optimizer, outer, setting.period, **options):
        yield
    dist.barrier()
    manager.shutdown(wait=False)


def outer_optimizer(part: nn.ParameterList, setting: Setting) -> torch.optim.Optimizer:
    optimizer, rounds = torch.optim.SGD(part, setting.outer_rate, setting.momentum, nesterov=True), itertools.count(1)
    (group,) = optimizer.param_groups
    optimizer.register_step_pre_hook(lambda *_: group.update(momentum=setting.outer_momentum(next(rounds))))
    return optimizer


def divided(parameters: list[nn.Parameter], count: int) -> list[nn.ParameterList]:
    """Divide the parameters into `count` consecutive parts of similar sizes."""
    parts, total, before = [nn.ParameterList() for _ in range(count)], sum(map(torch.numel, parameters)), 0
    for parameter in parameters:
        parts[count * (before + parameter.numel() // 2) // total].append(parameter)
        before += parameter.numel()
    return parts


@contextmanager
def hivemind_averager(loop: Loop, class_name: str, **arguments: Any) -> Iterator[Any]:
    """Start an averager of hivemind that sends 16 bits."""
    import hivemind

    listen = {"host_maddrs": [f"/ip4/{own_address()}/tcp/0"], "start": True}
    first = hivemind.DHT(**listen) if dist.get_rank() == 0 else None
    addresses = from_rank_0(first and [str(address) for address in first.get_visible_maddrs()])
    dht = first or hivemind.DHT(initial_peers=addresses, **listen)
    averager = getattr(hivemind.optim.state_averager, class_name)(
        **arguments, dht=dht, prefix="peers", start=True,
        target_group_size=dist.get_world_size(), min_group_size=dist.get_world_size(),
        compression=hivemind.compression.Float16Compression(), allow_state_sharing=False,
        min_matchmaking_time=1.0, request_timeout=0.7,  # the defaults wait longer, for unknown peers
        part_size_bytes=8 * 2**19 // loop.scale,  # with more parts, the CPU would be the bottleneck
    )  # fmt: skip
    yield averager
    dist.barrier()
    averager.shutdown()
    dht.shutdown()


@contextmanager
def hivemind(loop: Loop, setting: Setting) -> Iterator[None]:
    """Train with hivemind's delta rule. The loop waits for each mean, so that the mean takes effect at a fixed step."""
    steps = itertools.count(1)

    def after_step(*_: object) -> None:
        step = next(steps)
        if (step - setting.delay) % setting.period == 0:
            averager.step(apply_delayed_updates=True)
        if step % setting.period == 0:
            averager.step(averaging_round=True, delay_averaging=True, averaging_opts={"timeout": TIMEOUT.seconds})
            averager.step(wait_for_delayed_updates=True, apply_delayed_updates=not setting.delay)

    options = {"optimizer": loop.optimizer, "initialize_optimizer": False, "delta_rule_averaging": True}
    with hivemind_averager(loop, "TrainingStateAverager", **options) as averager:
        loop.optimizer.register_step_post_hook(after_step)
        yield


@contextmanager
def hivemind_in_one_tensor(loop: Loop, _setting: Setting) -> Iterator[None]:
    """Time hivemind's average of the weights in each step. A single tensor needs the fewest messages."""

    def after_step(*_: object) -> None:
        with averager.get_tensors() as (weights,):
            weights.copy_(parameters_to_vector(loop.parameters).detach())
        averager.step(timeout=TIMEOUT.seconds)
        with averager.get_tensors() as (weights,):
            vector_to_parameters(weights.clone(), loop.parameters)

    tensors = [parameters_to_vector(loop.parameters).detach()]
    with hivemind_averager(loop, "DecentralizedAverager", averaged_tensors=tensors) as averager:
        loop.optimizer.register_step_post_hook(after_step)
        yield


def from_rank_0(value: object) -> Any:
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


def own_address() -> str:
    """Return the address at which the other hosts reach this host."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ["MASTER_ADDR"], 1))
        return probe.getsockname()[0]
