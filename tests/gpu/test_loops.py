"""The habits of training loops on GPUs: a GradScaler, side streams, checkpoints and more give the CPU's weights."""

from contextlib import nullcontext
from pathlib import Path

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from torch import nn
from torch.utils.checkpoint import checkpoint
from waiting import until

import relaxc

ITERATIONS = 6
HABITS = ["scaler", "side stream", "recomputation", "sample", "checkpoint", "monitoring"]


def make_model() -> nn.Module:
    torch.manual_seed(dist.get_rank())  # attach sends the weights of rank 0
    return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3))


class Loop:
    """A model with a plan, and a training loop with one habit."""

    def __init__(self, spec: str, habit: str, device: torch.device, transport: str) -> None:
        self.habit, self.device, self.model = habit, device, make_model().to(device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        self.scaler = torch.amp.GradScaler(device.type, 1024.0, growth_interval=2, enabled=habit in ("scaler", "fp16"))
        sample = (torch.ones(4, 6),)
        plan = relaxc.compile(spec, model=make_model(), sample=sample) if habit == "sample" else loops.plan(spec)
        scaler = self.scaler if self.scaler.is_enabled() else None
        self.relaxed = plan.attach(self.model, self.optimizer, transport=transport, scaler=scaler)

    def step(self, iteration: int) -> None:
        x, y = (part.to(self.device, non_blocking=True) for part in loops.batch(dist.get_rank(), iteration))
        with torch.autocast(self.device.type, torch.float16, enabled=self.habit == "fp16"):
            recomputes = self.habit == "recomputation"
            output = checkpoint(self.model, x.requires_grad_(), use_reentrant=True) if recomputes else self.model(x)
        overflows = self.habit == "scaler" and (dist.get_rank(), iteration) == (1, 2)
        self.scaler.scale(nn.functional.mse_loss(output.float(), y) * (torch.inf if overflows else 1)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        if self.habit == "monitoring":
            self.relaxed.metrics(), self.relaxed.stats()

    def run(self, iterations: range) -> None:
        for iteration in iterations:
            self.step(iteration)

    def finish(self) -> list[torch.Tensor]:
        self.relaxed.detach()
        return [weight.cpu() for weight in loops.weights(self.model)]


def on_gpu(spec: str, habit: str, device: torch.device, transport: str, folder: Path) -> list[torch.Tensor]:
    loop = Loop(spec, habit, device, transport)
    assert loop.relaxed.stats()["transport"] == transport
    stream = torch.cuda.Stream() if habit == "side stream" else torch.cuda.current_stream()
    stream.wait_stream(torch.cuda.current_stream())
    if habit == "checkpoint":
        loop.run(range(3))
        loops.save(folder / f"{dist.get_rank()}.pt", loop.model, loop.optimizer)
        loop.finish()
        loop = Loop(spec, habit, device, transport)
        loops.load(folder / f"{dist.get_rank()}.pt", loop.model, loop.optimizer)
        assert loop.relaxed.iterations == 3
    with torch.cuda.stream(stream):
        loop.run(range(3 * (habit == "checkpoint"), ITERATIONS))
    torch.cuda.current_stream().wait_stream(stream)
    return loop.finish()


def compare_with_cpu(rank: int, workers: int, family: str, habit: str, folder: Path) -> None:
    spec, device = gpu.FAMILIES[family], gpu.use_device(rank)
    on_cpu = Loop(spec, habit, torch.device("cpu"), "gloo")
    on_cpu.run(range(ITERATIONS))
    wanted = on_cpu.finish()
    for transport in ["gloo"] if family == "asynchronous" else ["gloo", "nccl"]:
        found = on_gpu(spec, habit, device, transport, folder / transport)
        if family == "asynchronous":
            loops.close(found, wanted, 0.5)  # the timing decides who meets whom
        elif gpu.IS_MOCK and habit != "fp16":
            loops.same(found, wanted)
        else:
            loops.close(found, wanted, 0.01)  # the model's own arithmetic differs


@pytest.mark.parametrize("family", gpu.FAMILIES)
@pytest.mark.parametrize("habit", HABITS)
def test_a_loop_gives_the_weights_of_the_cpu(habit: str, family: str, pool: Pool, tmp_path: Path) -> None:
    pool.run(compare_with_cpu, 2, family, habit, tmp_path)


def test_autocast_to_fp16_with_a_scaler(pool: Pool, tmp_path: Path) -> None:
    pool.run(compare_with_cpu, 2, "compressed", "fp16", tmp_path)


def train_wrapper(family: str, habit: str, device: torch.device, **options: str) -> list[torch.Tensor]:
    """Train with the plan as the communication hook of DDP. With join(), rank 0 has two batches less."""
    rank = dist.get_rank()
    model = relaxc.DistributedDataParallel(
        make_model().to(device), gradient_as_bucket_view=habit == "bucket views", spec=gpu.FAMILIES[family], **options
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    with model.join() if habit == "join" else nullcontext():
        for iteration in range(ITERATIONS - 2 * (habit == "join" and rank == 0)):
            loops.loss(model, [part.to(device) for part in loops.batch(rank, iteration)]).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=iteration % 2 == 0)
    model.detach()
    return [weight.cpu() for weight in loops.weights(model)]


def compare_wrapper_with_cpu(_rank: int, _workers: int, family: str, habit: str) -> None:
    wanted = train_wrapper(family, habit, torch.device("cpu"))
    device = gpu.use_nccl()
    for transport in ("gloo", "nccl"):
        with torch.cuda.stream(torch.cuda.Stream()) if habit == "side stream" else nullcontext():
            found = train_wrapper(family, habit, device, transport=transport)
        loops.close(found, wanted, 0.0 if gpu.IS_MOCK else 0.01)


@pytest.mark.parametrize(
    ("habit", "family"),
    [
        *(
            (habit, family)
            for habit in ("bucket views", "side stream")
            for family in ("compressed", "delayed", "diloco")
        ),
        *(("join", family) for family in ("exact", "compressed")),
    ],
)
def test_the_wrapper_gives_the_weights_of_the_cpu(habit: str, family: str, pool: Pool) -> None:
    pool.run(compare_wrapper_with_cpu, 2, family, habit)


class MomentsOnCpu(torch.optim.Optimizer):
    """RMSprop whose state stays in CPU memory, wherever the weights are."""

    @torch.no_grad()
    def step(self) -> None:
        for weight in self.param_groups[0]["params"]:
            gradient = weight.grad.cpu()
            square = self.state[weight].setdefault("exp_avg_sq", torch.zeros_like(gradient))
            weight.sub_((gradient / (square.lerp_(gradient.square(), 0.1).sqrt() + 0.1)).to(weight.device), alpha=0.01)


READS_STATE = "algorithm scaled {\n  step\n  weight = mean(weight) * (1 - optimizer.exp_avg_sq)\n}\nrelax with scaled"


def with_moments_on_cpu(rank: int, _workers: int, offload: bool) -> None:
    weights = []
    for device in ("cpu", gpu.use_device(rank)):
        optimizer = MomentsOnCpu((model := loops.mlp().to(device)).parameters(), {"lr": 0.01})
        relaxed = loops.plan(READS_STATE).attach(model, optimizer, offload=offload)
        for iteration in range(3):
            optimizer.zero_grad()
            loops.loss(model, [part.to(device) for part in loops.batch(rank, iteration)]).backward()
            optimizer.step()
        relaxed.detach()
        weights.append([weight.cpu() for weight in loops.weights(model)])
    loops.close(*weights, 1e-3)


@pytest.mark.parametrize("offload", [False, True])
def test_a_spec_reads_an_optimizer_state_that_is_in_cpu_memory(pool: Pool, offload: bool) -> None:
    pool.run(with_moments_on_cpu, 2, offload)


def move_after_training(rank: int, workers: int, family: str, ending: str) -> None:
    """Lightning moves the model to the CPU at the end of `fit`. An asynchronous round is then still in flight."""
    model = loops.mlp().to(gpu.use_device(rank))
    spec, steps = ("adpsgd", 1) if family == "asynchronous" else (gpu.FAMILIES[family], 3)
    relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model))
    for iteration in range(steps):
        optimizer.zero_grad()
        loops.loss(model, tuple(part.cuda() for part in loops.batch(rank, iteration))).backward()
        optimizer.step()
    if family == "asynchronous":
        until(lambda: relaxed.stats()["matching_seconds"])
    own = loops.weights(model.cpu())
    if ending == "consensus":
        means = [sum(each) / workers for each in zip(*loops.everywhere(own, workers), strict=True)]
        with relaxed.consensus():
            loops.close(loops.weights(model), means)
    elif ending == "state_dict":
        assert relaxed.state_dict()
    relaxed.detach()
    torch.cuda.synchronize()
    loops.same(loops.weights(model), own)


@pytest.mark.parametrize(
    ("family", "ending"),
    [*((family, "consensus") for family in gpu.FAMILIES), ("asynchronous", "state_dict"), ("asynchronous", "detach")],
)
def test_a_model_that_has_moved_to_the_cpu_keeps_its_weights(pool: Pool, family: str, ending: str) -> None:
    pool.run(move_after_training, 2, family, ending)


def waits_with_unused_layers(rank: int, _workers: int, layers: int, is_wrapped: bool) -> int:
    device, plan = gpu.use_nccl(), loops.plan("relax gradients { compress = topk(0.25), feedback = worker }")
    model = loops.mlp().to(device)
    model[0].unused = nn.ModuleList(nn.Linear(4, 4, device=device) for _ in range(layers))
    optimizer, data = loops.sgd(model), tuple(part.to(device) for part in loops.batch(rank, 0))
    if is_wrapped:
        model = relaxc.DistributedDataParallel(model, spec=plan, find_unused_parameters=True)
    relaxed = model if is_wrapped else plan.attach(model, optimizer)
    for _ in range(4):
        optimizer.zero_grad()
        with gpu.counting() as counts:
            loops.loss(model, data).backward()
        optimizer.step()
    relaxed.detach()
    return counts.copies_to_host


@gpu.only_mock_gpu
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_pass_reads_the_gpu_once_for_all_unused_parameters(pool: Pool, is_wrapped: bool) -> None:
    none, few, many = (pool.run(waits_with_unused_layers, 2, layers, is_wrapped)[0] for layers in (0, 1, 5))
    assert none < few == many
