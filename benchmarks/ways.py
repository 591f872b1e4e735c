"""The ways to exchange that four_hosts.py compares: hooks of DistributedDataParallel, and specs of relaxc."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging import averagers
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc import resources
from relaxc.cli.main import status
from relaxc.demo.events import Size
from relaxc.demo.model import CharTransformer

SIZE = Size()
PERIOD = 8
Forward = Callable[[torch.Tensor], torch.Tensor]


@dataclass(frozen=True)
class Way:
    """A model that exchanges in one way.

    `after_step` is called after optimizer.step(), `evaluating` around an evaluation of the model, `pause` before other
    ways take their turns, and `stop` at the end.
    """

    forward: Forward
    after_step: Callable[[], None]
    evaluating: Callable[[], AbstractContextManager[Any]]
    stop: Callable[[], None]
    pause: Callable[[], object] = lambda: None


Make = Callable[[nn.Module, torch.optim.Optimizer], Way]


def _nothing() -> None:
    pass


def without_exchange(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
    return Way(model, _nothing, nullcontext, _nothing)


def _ddp(hook: Callable[[DistributedDataParallel], None], **options: Any) -> Make:
    def make(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
        parallel = DistributedDataParallel(model, gradient_as_bucket_view=True, **options)
        hook(parallel)
        return Way(parallel, _nothing, nullcontext, _nothing)

    return make


def _fp16(parallel: DistributedDataParallel) -> None:
    parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)


def _power_sgd(parallel: DistributedDataParallel) -> None:
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def post_local(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
    """Average the weights every PERIOD steps and exchange no gradients, like PyTorch's post-local SGD after its
    warm-up."""
    parallel = DistributedDataParallel(model, gradient_as_bucket_view=True)
    own_group, _ = dist.new_subgroups(group_size=1)
    parallel.register_comm_hook(
        post_localSGD_hook.PostLocalSGDState(None, own_group, start_localSGD_iter=0),
        post_localSGD_hook.post_localSGD_hook,
    )
    averager = averagers.PeriodicModelAverager(PERIOD, warmup_steps=0)
    return Way(parallel, lambda: averager.average_parameters(parallel.parameters()), nullcontext, _nothing)


network = ""
"""The network for which plans are optimized, as `--network` takes it."""


def model() -> CharTransformer:
    return CharTransformer(SIZE)


def optimized(text: str) -> Make:
    """Attach a plan that is optimized for this model and network. Rank 0 compiles it, and all workers load it."""

    def make(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
        shared: list[str | None] = [tempfile.mkdtemp() if dist.get_rank() == 0 else None]
        dist.broadcast_object_list(shared)
        folder = Path(shared[0] or "")
        if dist.get_rank() == 0:
            (folder / "way.relax").write_text(text if " " in text else library_spec(text))
            sample = ["--model", "ways:model", "--sample", f"i64[1,{SIZE.context}]<{SIZE.vocabulary}"]
            target = ["--network", network, "--workers", str(dist.get_world_size())]
            assert status(["compile", str(folder / "way.relax"), *sample, *target, "-o", str(folder / "plan")]) == 0
        dist.barrier()
        relaxed = relaxc.load(folder / "plan").attach(model, optimizer)
        dist.barrier()
        if dist.get_rank() == 0:
            shutil.rmtree(folder)
        return Way(model, _nothing, relaxed.consensus, relaxed.detach)

    return make


def library_spec(name: str) -> str:
    return (resources.folder("specs") / f"{name}.relax").read_text()


def spec(text: str) -> Make:
    def make(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
        relaxed = relaxc.compile(text).attach(model, optimizer)
        return Way(model, _nothing, relaxed.consensus, relaxed.detach)

    return make


def asynchronous(text: str) -> Make:
    """Attach a plan with asynchronous exchanges. state_dict() completes them at the end of a turn, so that they don't
    use the links while others take their turns."""

    def make(model: nn.Module, optimizer: torch.optim.Optimizer) -> Way:
        relaxed = relaxc.compile(text).attach(model, optimizer)
        return Way(model, _nothing, relaxed.consensus, relaxed.detach, relaxed.state_dict)

    return make


BASELINES: dict[str, Make] = {
    "DDP": _ddp(lambda parallel: None),
    "DDP, fp16 hook": _ddp(_fp16),
    "DDP, PowerSGD rank 4": _ddp(_power_sgd, bucket_cap_mb=1000),  # with several buckets it hangs with Gloo
    "post-local SGD": post_local,
}
EVERY_STEP = {
    "quickstart (4bit)": "quickstart",
    "1bit": "relax gradients for ndim < 2\nrelax gradients { compress = 1bit }",
    "powersgd, rank 4": "powersgd",
    "choco on a ring, 1bit": "choco",
    "parallel choco on a ring, 1bit": "parallel_choco",
    "sparta": "sparta",
}
OPTIMIZED = {
    "choco, optimized": "choco",
    "1bit, optimized": "relax gradients for ndim < 2\nrelax gradients { compress = 1bit }",
}
"""Specs that exchange in every step, with optimized buckets."""
UPDATES = f"every = {PERIOD}, compress = 4bit, rate = 1, momentum = 0"
"""Post-local SGD with 4 bits. It has no outer momentum, which would need more rounds than this benchmark has."""
PERIODIC = {
    "local_sgd": f"relax with local_sgd {{ period = {PERIOD} }}",
    "sparseloco": f"relax with sparseloco {{ period = {PERIOD} }}",
    "updates, 4bit": f"relax updates {{ {UPDATES} }}",
    "updates, 4bit, delay 3": f"relax updates {{ {UPDATES}, delay = 3 }}",
    "updates, 4bit, delay 7": f"relax updates {{ {UPDATES}, delay = {PERIOD - 1} }}",
}
ASYNCHRONOUS = {
    "async_average": "async_average",
    "async_bytegrad": "async_bytegrad",
    "swarm": "swarm",
    "swarm_8bit": "swarm_8bit",
    "async_bytegrad, period 20": "relax with async_bytegrad { period = 20 }",
    "swarm, period 32": "relax with swarm { period = geometric(32) }",
    "swarm_8bit, period 16": "relax with swarm_8bit { period = geometric(16) }",
}
"""Specs as they are in the library, and with long periods, since messages take time of the cores."""
