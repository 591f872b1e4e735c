"""With each family of specs, a loop's repair of bad gradient elements works as with DDP, and spoils no other element."""

import math
import random
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from itertools import product
from typing import NamedTuple
from unittest.mock import Mock, patch

import loops
import pytest
import torch
from cases import short_or_full
from families import FAMILIES
from log_lines import warned
from pool import Pool
from same_members import same_members
from torch import nn
from weak_rows import Weights

import relaxc

ROWS, COLUMNS, BLOCK = 96, 128, 4096
SIZES = {"matrix": ROWS * COLUMNS, "vector": 50}
STEPS, LAST_RARE_STEP = 36, 12
SPIKE = 1e25
"""This number is finite, and its square overflows."""
KINDS = {
    "nan_to_num": (math.nan, math.inf, -math.inf),
    "clip by value": (math.inf, -math.inf, SPIKE),
    "clip by norm": (SPIKE, -SPIKE),
    "skip": (math.nan, math.inf, -math.inf, SPIKE),
}
"""For each repair, the values that it survives with DDP."""
SPECS = FAMILIES | {
    "compressed": "two_bits",
    "delayed and compressed": "relax gradients { compress = fitted(4), feedback = capped, delay = 1 }",
    "late updates": "late_updates",
}
"""A codec with a scale for each block, such as that of FAMILIES, makes the whole block non-finite."""


class Damage(NamedTuple):
    repair: str
    value: float
    name: str
    places: list[int]
    steps: range | list[int]
    ranks: tuple[int, ...]
    spike: float = 1
    """The factor of all other elements in these steps."""


def drawn_spike(seed: int) -> Damage:
    """Return corrupt batches for a loop that skips them: single ones, or a series that may begin with the run."""
    draw = random.Random(seed)
    steps = [draw.sample(range(LAST_RARE_STEP), 4), range(draw.choice([0, 4]), 8)][seed % 2]
    value, name, ranks = draw.choice(KINDS["skip"]), draw.choice(list(SIZES)), draw.choice([(0,), (1,), (0, 1)])
    return Damage("skip", value, name, draw.sample(range(50), 2), steps, ranks, 10 ** draw.uniform(2, 8))


def drawn(seed: int) -> Damage:
    """Return the damage of a seed. Negative seeds have spikes."""
    if seed < 0:
        return drawn_spike(seed)
    draw, repair = random.Random(seed), list(KINDS)[seed % len(KINDS)]
    value, name = draw.choice(KINDS[repair]), draw.choice(["matrix", "matrix", "vector"])
    size, block = SIZES[name], BLOCK * draw.randrange(2)
    places = [[draw.randrange(size)], draw.sample(range(size), size // 10)]
    if name == "matrix":
        places += [range(COLUMNS, 2 * COLUMNS), range(3, size, COLUMNS), range(block, block + BLOCK), range(2 * BLOCK)]
    is_rare = repair == "skip" or abs(value) == SPIKE  # A spike sets the quantization step of its block.
    steps = draw.sample(range(LAST_RARE_STEP), 3) if is_rare else range(draw.randrange(4), STEPS, draw.randint(1, 3))
    return Damage(repair, value, name, list(draw.choice(places)), steps, draw.choice([(0,), (1,), (0, 1)]))


def is_repaired(module: nn.Module, repair: str) -> bool:
    """Repair the gradients, and return whether the loop uses them."""
    if repair == "nan_to_num":
        for weight in module.parameters():
            weight.grad.nan_to_num_(0, 0, 0)
    elif repair == "clip by value":
        nn.utils.clip_grad_value_(module.parameters(), 2)
    elif repair == "clip by norm":
        nn.utils.clip_grad_norm_(module.parameters(), 200)
    return repair != "skip" or bool(nn.utils.get_total_norm([p.grad for p in module.parameters()]).isfinite())


def train(rank: int, spec: str | None, damage: Damage, prepare: Callable = id) -> tuple[torch.Tensor, int]:
    """Pull the weights from 0 to targets of about 1. Return the errors of the undamaged ones, and the skipped steps."""
    module = Weights(matrix=torch.zeros(ROWS, COLUMNS), vector=torch.zeros(SIZES["vector"]))
    optimizer, skipped = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.7), 0
    relaxed = spec and loops.plan(spec).attach(module, optimizer)
    model = module if relaxed else nn.parallel.DistributedDataParallel(module)
    prepare(relaxed)
    torch.manual_seed(0)
    targets = {name: torch.randn(p.shape).sign() + torch.randn(p.shape) / 8 for name, p in module.named_parameters()}
    for step in range(STEPS):
        given = {name: p.detach() - targets[name] for name, p in module.named_parameters()}
        if rank in damage.ranks and step in damage.steps:
            given = {name: gradient * damage.spike for name, gradient in given.items()}
            given[damage.name].view(-1)[damage.places] = damage.value
        model(given).backward()
        if not (is_used := is_repaired(module, damage.repair)):
            skipped += 1
            optimizer.zero_grad()
        if is_used or "delay" in (spec or ""):  # A delayed gradient needs a step after each pass.
            optimizer.step()
        optimizer.zero_grad()
    if relaxed:
        relaxed.detach()
    errors = {name: (p.detach() - targets[name]).abs().flatten() for name, p in module.named_parameters()}
    assert all(each.isfinite().all() for each in errors.values()), damage._replace(places=[])
    errors[damage.name][damage.places] = 0
    return torch.cat(list(errors.values())), skipped


@cache
def with_ddp(rank: int, seed: int) -> tuple[torch.Tensor, int]:
    return train(rank, None, drawn(seed))


def compare_with_ddp(rank: int, _workers: int, spec: str, seeds: range) -> None:
    for seed in seeds:
        (errors, skipped), (of_ddp, skipped_by_ddp) = train(rank, spec, drawn(seed)), with_ddp(rank, seed)
        assert errors.max() < of_ddp.max() + 0.3, (seed, errors.max())
        assert skipped == skipped_by_ddp or spec == FAMILIES["asynchronous"], seed


@pytest.mark.every_case
@pytest.mark.parametrize(
    "family", [f if f in ("compressed", "local") else pytest.param(f, marks=pytest.mark.slow) for f in SPECS]
)
def test_the_other_elements_train_as_with_ddp(pool: Pool, family: str) -> None:
    pool.run(compare_with_ddp, 2, SPECS[family], range(-short_or_full(2, 6), short_or_full(4, 12)))


def with_scaler(rank: int, _workers: int, spec: str) -> list[float]:
    """Return the loss scale after each step. One element of rank 1 is not finite in the steps 1, 3 and 5."""
    module, scales = Weights(matrix=torch.zeros(ROWS, COLUMNS)), []
    optimizer, scaler = torch.optim.SGD(module.parameters(), lr=0.1), torch.amp.GradScaler("cpu", init_scale=8)
    relaxed = loops.plan(spec).attach(module, optimizer, scaler=scaler)
    for value in (1, math.inf, 1, -math.inf, 1, math.nan, 1):
        given = torch.randn(ROWS, COLUMNS)
        given[3, 5] = value if rank == 1 else 1
        scaler.scale(module({"matrix": given})).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scales.append(scaler.get_scale())
    relaxed.detach()
    assert module.matrix.isfinite().all()
    return scales


@pytest.mark.parametrize("spec", ["two_bits", "four_bits"])
def test_the_grad_scalers_of_all_ranks_see_the_overflow_of_one_element(pool: Pool, spec: str) -> None:
    assert pool.run(with_scaler, 2, spec) == [[8, 4, 4, 2, 2, 1, 1]] * 2


def with_spike(rank: int, _workers: int, scale: float) -> float:
    """Return the largest weight of a loop that skips a batch whose gradients are all large, and doesn't clip."""
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.01)
    relaxed = loops.plan("late_updates").attach(model, optimizer)
    for step in range(16):
        (loops.loss(model, loops.batch(rank, step)) * (scale if (rank, step) == (1, 2) else 1)).backward()
        if is_repaired(model, "skip"):
            optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return max(float(weight.abs().max()) for weight in loops.weights(model))


@pytest.mark.parametrize("scale", [1e20, 1e22, 1e38])
def test_a_loop_that_skips_applies_no_part_of_a_spike(pool: Pool, scale: float) -> None:
    assert max(pool.run(with_spike, 2, scale)) < 1


def with_corrupt_records(rank: int, _workers: int, loop: str) -> float:
    """Return the largest weight after 40 batches in which rank 1 has one missing target and one huge target."""
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.01)
    with same_members(2) if loop == "elastic" else nullcontext() as membership:
        relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer, membership=membership)
        for step in range(45):
            inputs, targets = loops.batch(rank, step)
            if rank == 1 and step >= 5:
                targets[0, :2] = torch.tensor([math.nan, -9999])
            loops.loss(model, (inputs, targets)).backward()
            if not (is_used := is_repaired(model, "skip")):
                optimizer.zero_grad()
            if is_used or loop == "steps without gradients":
                optimizer.step()
            optimizer.zero_grad()
        relaxed.detach()
    return max(float(weight.abs().max()) for weight in loops.weights(model))


@pytest.mark.parametrize("loop", ["makes no step", "steps without gradients", "elastic"])
def test_a_long_series_of_corrupt_records_does_not_reach_the_weights(pool: Pool, loop: str) -> None:
    assert max(pool.run(with_corrupt_records, 2, loop)) < 1


def accumulating(rank: int, _workers: int, corrupt: tuple[float, float], prepare: Callable) -> tuple[bool, int]:
    """Accumulate two batches without no_sync(), which have a corrupt target in one step of rank 1.

    Returns whether the weights have stayed small, and the plan's iterations.
    """
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.01)
    wrapper = relaxc.DistributedDataParallel(model, spec=loops.plan(FAMILIES["local"]))
    for step in range(24):
        optimizer.zero_grad()
        for value in corrupt:
            inputs, targets = loops.batch(rank, step)
            if (rank, step) == (1, 5):
                targets[0, :2] = torch.tensor([value, -999999 if value != 0 else 0])
            loops.loss(wrapper, (inputs, targets)).backward()
        if is_repaired(model, "skip"):
            optimizer.step()
        if step == 0:
            prepare(wrapper.relaxed)
    iterations = wrapper.relaxed.iterations
    wrapper.detach()
    return max(float(weight.abs().max()) for weight in loops.weights(model)) < 1, iterations


@pytest.mark.parametrize("corrupt", [(math.nan, 1), (1, math.nan), (math.nan, 0)], ids=str)
@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_a_spike_and_a_nan_may_come_in_any_passes_of_a_step(pool: Pool, corrupt: tuple, device: str) -> None:
    assert pool.run(accumulating, 2, corrupt, as_on_a_gpu if device == "gpu" else id) == [(True, 24)] * 2


def with_spike_in_another_tensor(rank: int, workers: int, spec: str, repair: str, passes: int = 1) -> list[float]:
    """Return the weights of a member. Good steps alone take each to -0.08. The spike comes in a step's last pass."""
    model = Weights(bias=torch.zeros(2), damaged=torch.zeros(2, 2), last=torch.zeros(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / passes)
    with same_members(workers) as membership:
        relaxed = loops.plan(spec).attach(model, optimizer, membership=membership)
        for step, part in product(range(8), range(passes)):
            is_corrupt = (rank, step) == (1, 3)
            value = 1e6 if is_corrupt and part == passes - 1 else 0.1
            given = {name: torch.full_like(weight, value) for name, weight in model.named_parameters()}
            if is_corrupt and part == 0:
                given["damaged"][0, 0] = math.nan
            model(given).backward()
            if part == passes - 1:
                if is_repaired(model, repair):
                    optimizer.step()
                optimizer.zero_grad()
        assert relaxed.iterations == 8 or spec == SPECS["asynchronous"]
        weights = torch.cat([weight.flatten() for weight in loops.weights(model)]).tolist()
        relaxed.detach()
    return weights


ONLY_VECTORS_AVERAGED = "relax gradients for ndim < 2\nrelax with local_sgd { period = 4 }"
OTHER_SPECS = [SPECS[family] for family in ("compressed", "delayed", "diloco", "streaming", "gossip", "asynchronous")]
OTHER_SPECS += ["low_rank", "post_local_sgd", "gossipgrad", "gradient_tracking"]


@pytest.mark.every_case
@pytest.mark.parametrize("repair", ["skip", "nan_to_num"])
@pytest.mark.parametrize(
    ("spec", "passes"),
    [
        (SPECS["local"], 1),
        (SPECS["exact"], 2),
        *(pytest.param(spec, 1, marks=pytest.mark.slow) for spec in [*OTHER_SPECS, ONLY_VECTORS_AVERAGED]),
    ],
)
def test_elastic_training_applies_no_gradient_of_a_bad_step(pool: Pool, spec: str, passes: int, repair: str) -> None:
    for weights in pool.run(with_spike_in_another_tensor, 2, spec, repair, passes):
        assert all(-0.1 < each < -0.05 for each in weights)


@pytest.mark.slow
def test_a_bad_step_in_a_shared_warm_up_leaves_the_members_equal(pool: Pool) -> None:
    first, second = pool.run(with_spike_in_another_tensor, 2, "post_local_sgd", "clip by value")
    assert first == second


def with_large_gradients(_rank: int, _workers: int) -> float:
    """Return a weight of a loop that repairs a NaN in each step, and whose other gradients are large from the start."""
    model = Weights(vector=torch.zeros(2))
    relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer := torch.optim.SGD(model.parameters(), 1e-4))
    for _ in range(STEPS):
        model({"vector": torch.tensor([math.nan, 1e4]) * (model.vector.detach() - 1)}).backward()
        is_repaired(model, "nan_to_num")
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return model.vector[1].item()


def test_a_loop_that_repairs_each_step_trains_with_gradients_of_any_size(pool: Pool) -> None:
    assert pool.run(with_large_gradients, 2) == pytest.approx([1, 1])


def with_two_optimizers(rank: int, _workers: int) -> float:
    """Return the largest weight. One batch gives the first optimizer a NaN gradient, and the second one a spike."""
    model = nn.Linear(1, 1)
    optimizers = [torch.optim.SGD([parameter], lr=0.01) for parameter in model.parameters()]
    relaxed = loops.plan("late_updates").attach(model, optimizers)
    for step in range(16):
        is_corrupt = (rank, step) == (1, 3)
        model(torch.tensor([math.nan if is_corrupt else 1.0])).backward(torch.tensor([9999.0 if is_corrupt else 1.0]))
        if nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()]).isfinite():
            for optimizer in optimizers:
                optimizer.step()
        model.zero_grad()
    relaxed.detach()
    return abs(model.bias.item())


def test_no_optimizer_applies_a_spike(pool: Pool) -> None:
    assert max(pool.run(with_two_optimizers, 2)) < 2


def repairs_one_optimizer(rank: int, _workers: int, is_on_gpu: bool) -> bool:
    model = nn.Linear(1, 1)
    optimizers = [torch.optim.SGD([parameter], lr=0.01) for parameter in model.parameters()]
    relaxed = loops.plan("late_updates").attach(model, optimizers)
    if is_on_gpu:
        as_on_a_gpu(relaxed)
    for step in range(16):
        model(torch.tensor([math.nan if (rank, step) == (1, 3) else 1.0])).backward(torch.ones(1))
        model.weight.grad.nan_to_num_()
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
    relaxed.detach()
    return bool(model.bias.isfinite())


@pytest.mark.parametrize("is_on_gpu", [False, True])
def test_an_optimizer_gets_no_nan_of_another_one(pool: Pool, is_on_gpu: bool) -> None:
    assert all(pool.run(repairs_one_optimizer, 2, is_on_gpu))


def as_on_a_gpu(relaxed: relaxc.AttachedPlan) -> None:
    """Let the worker check its gradients as it does where a look at them would wait for the device."""
    for skips in relaxed._worker._shared_skips._by_index.values():
        skips._copy = Mock(tensor=torch.zeros((), dtype=torch.float64))
        skips._copy.fetch = skips._copy.tensor.copy_


def without_waits(rank: int, _workers: int) -> None:
    for seed in range(-2, 4):
        damage = drawn(seed)
        errors, skipped = train(rank, "late_updates", damage, as_on_a_gpu)
        assert errors.max() < 0.3 and skipped == with_ddp(rank, seed)[1], seed
    with patch("relaxc.worker.shared_skips.remove_bad_elements", side_effect=AssertionError("a wait")):
        train(rank, "late_updates", damage._replace(steps=[3]), as_on_a_gpu)


@pytest.mark.slow
def test_a_gpu_looks_for_the_bad_elements_only_if_they_recur(pool: Pool) -> None:
    pool.run(without_waits, 2)


def count_warnings(rank: int, _workers: int) -> int:
    with warned() as lines:
        train(rank, "late_updates", Damage("nan_to_num", math.nan, "vector", [3], range(STEPS), (0,)))
    return sum("weren't finite" in line for line in lines)


def test_a_nan_in_each_step_is_logged_once(pool: Pool) -> None:
    assert pool.run(count_warnings, 2) == [2, 0]
