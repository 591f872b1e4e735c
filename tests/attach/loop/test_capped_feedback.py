"""With the default plans, the compression error of a large gradient doesn't outweigh the gradients after it."""

import loops
import pytest
import torch
from pool import Pool
from torch import nn

import relaxc

DDP = "torch's DDP"
UNCAPPED = "relax gradients { compress = quadratic }"
PLANS = pytest.mark.parametrize(
    ("spec", "workers"), [("four_bits", 2), pytest.param("three_bits", 4, marks=pytest.mark.slow)]
)
SPIKES = (10, 20, 30)
WIDTH = 64
BLOCK = 4096
"""The elements of a block of the plans' codec. The cap works on each block."""


def wrapped(module: nn.Module, spec: str) -> nn.Module:
    if spec == DDP:
        return nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    return relaxc.DistributedDataParallel(module, spec=loops.plan(spec), find_unused_parameters=True)


def large_steps(rank: int, _workers: int, spec: str, has_scaler: bool = False) -> list[int]:
    """Return the steps with a large norm. The scaler changes its scale in each step, and meets one overflow."""
    torch.manual_seed(0)
    model = wrapped(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 4)), spec)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**-10, growth_interval=1, enabled=has_scaler)
    factors = dict.fromkeys(SPIKES, 1e6) | ({SPIKES[0] + 1: torch.inf} if has_scaler else {})
    torch.manual_seed(1 + rank)
    large = []
    for step in range(SPIKES[-1] + 6):
        x = torch.randn(32, WIDTH)
        scaler.scale((model(x) - x[:, :4]).square().mean() * (factors.get(step, 1) if rank == 1 else 1)).backward()
        scaler.unscale_(optimizer)
        if not nn.utils.clip_grad_norm_(model.parameters(), 0.1) < 10:
            large.append(step)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return large


@pytest.mark.slow
@PLANS
def test_clipped_spikes_give_as_many_large_steps_as_with_ddp(pool: Pool, spec: str, workers: int) -> None:
    assert pool.run(large_steps, workers, spec) == pool.run(large_steps, workers, DDP) == [list(SPIKES)] * workers


def test_without_the_cap_a_spike_gives_further_large_steps(pool: Pool) -> None:
    assert len(pool.run(large_steps, 2, UNCAPPED)[0]) > 3 * len(SPIKES)


@PLANS
def test_the_cap_holds_across_an_overflow_and_changes_of_the_loss_scale(pool: Pool, spec: str, workers: int) -> None:
    assert pool.run(large_steps, workers, spec, True) == [sorted([*SPIKES, SPIKES[0] + 1])] * workers


def two_models_loss(rank: int, _workers: int, spec: str) -> list[float]:
    """Train two models with a GradScaler each, as a GAN does. Return their losses. Each scaler meets an overflow."""
    torch.manual_seed(0)
    models = [wrapped(nn.Linear(WIDTH, 4), spec) for _ in range(2)]
    optimizers = [torch.optim.Adam(model.parameters(), lr=2e-2) for model in models]
    scalers = [torch.amp.GradScaler("cpu", init_scale=scale, growth_interval=4) for scale in (1.0, 2.0**16)]
    torch.manual_seed(1 + rank)
    for step in range(24):
        for index, (model, optimizer, scaler) in enumerate(zip(models, optimizers, scalers, strict=True)):
            x = torch.randn(32, WIDTH)
            factor = torch.inf if (rank, step) == (1, 5 + index) else 1
            scaler.scale(factor * (model(x) - x[:, :4]).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    x = torch.randn(2000, WIDTH)
    return [(model.module(x) - x[:, :4]).square().mean().item() for model in models]


@PLANS
def test_each_model_may_have_its_own_scaler(pool: Pool, spec: str, workers: int) -> None:
    found, of_ddp = (pool.run(two_models_loss, workers, each)[0] for each in (spec, DDP))
    assert found == pytest.approx(of_ddp, rel=0.05)


class TwoHeads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.trunk = nn.Linear(WIDTH, WIDTH)
        self.heads = nn.ModuleList(nn.Linear(WIDTH, 4) for _ in range(2))

    def forward(self, x: torch.Tensor, head: int) -> torch.Tensor:
        return self.heads[head](self.trunk(x).tanh())


def small_loss(rank: int, _workers: int, spec: str) -> float:
    """Train a small and a large loss in turn, each with its own Adam. Return the small loss on new data."""
    torch.manual_seed(0)
    module = TwoHeads()
    model = wrapped(module, spec)
    optimizers = [torch.optim.Adam([*module.trunk.parameters(), *head.parameters()], 3e-3) for head in module.heads]
    torch.manual_seed(1 + rank)
    for _ in range(60):
        x = torch.randn(32, WIDTH)
        for head, target in enumerate((x[:, :4], 1000 * torch.randn(32, 4))):
            (model(x, head) - target).square().mean().backward()
            optimizers[head].step()
            model.zero_grad()
    x = torch.randn(2000, WIDTH)
    return (module(x, 0) - x[:, :4]).square().mean().item()


@pytest.mark.slow
@PLANS
def test_a_small_loss_learns_beside_a_large_one(pool: Pool, spec: str, workers: int) -> None:
    assert pool.run(small_loss, workers, spec)[0] < 1.5 * pool.run(small_loss, workers, DDP)[0]


@pytest.mark.slow
def test_without_the_cap_the_small_loss_learns_little(pool: Pool) -> None:
    assert pool.run(small_loss, 2, UNCAPPED)[0] > 5 * pool.run(small_loss, 2, DDP)[0]


def row_gradients(rank: int, _workers: int, spec: str, sizes: tuple[float, ...]) -> list[torch.Tensor]:
    """Return the mean gradients of an embedding's first row, which has one size in each step. The size 0 skips it."""
    model = nn.Embedding(2, BLOCK)
    relaxed = loops.attach(spec, model)
    direction = torch.randn(BLOCK, generator=torch.Generator().manual_seed(rank))
    means = []
    for size in sizes:
        model.zero_grad()
        (model(torch.tensor(0 if size else 1)) @ direction * (size or 1)).backward()
        means.append(model.weight.grad[0].clone())
        loops.idle_step(relaxed)
    relaxed.detach()
    return means


@PLANS
def test_an_unused_row_keeps_its_residual(pool: Pool, spec: str, workers: int) -> None:
    first, *unused, second = pool.run(row_gradients, workers, spec, (1, 0, 0, 1))[0]
    assert not any(mean.any() for mean in unused)
    assert torch.equal(second, pool.run(row_gradients, workers, spec, (1, 1))[0][1])
    assert not torch.equal(second, first)


@PLANS
def test_the_residual_of_a_spike_is_capped_when_its_row_is_used_again(pool: Pool, spec: str, workers: int) -> None:
    ordinary, _, *later = pool.run(row_gradients, workers, spec, (1, 1e6, 0, 0, 1, 1))[0]
    assert all(mean.norm() < 4 * ordinary.norm() for mean in later)


@PLANS
def test_the_gradient_after_a_spike_has_none_of_its_error(pool: Pool, spec: str, workers: int) -> None:
    """A residual that was only clipped to the norm of the gradient would give a relative error of 1."""
    ordinary, _, after = pool.run(row_gradients, workers, spec, (1, 1e6, 1))[0]
    assert (after - ordinary).norm() < 0.4 * ordinary.norm()


def pruned_weights(rank: int, _workers: int, spec: str) -> torch.Tensor:
    """Train, prune half of a layer, and go on with a masked gradient and a new Adam. Return the pruned weights."""
    torch.manual_seed(0)
    layer = nn.Linear(2 * WIDTH, 2 * WIDTH)
    is_kept = torch.rand_like(layer.weight) > 0.5
    optimizer = torch.optim.Adam(layer.parameters())
    relaxed = loops.plan(spec).attach(layer, optimizer)
    torch.manual_seed(1 + rank)
    for step in range(10):
        if step == 5:
            layer.weight.data *= is_kept
            layer.weight.register_hook(lambda gradient: gradient * is_kept)
            optimizer.state.clear()
        x = torch.randn(32, 2 * WIDTH)
        (layer(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return layer.weight.detach()[~is_kept]


@PLANS
def test_pruned_weights_get_no_residual(pool: Pool, spec: str, workers: int) -> None:
    """With 4 workers, the owners of the chunks have residuals too."""
    assert not pool.run(pruned_weights, workers, spec)[0].any()


def sum_after_cancellation(_rank: int, _workers: int, spec: str) -> float:
    """Return the sum of one element's means. Its first gradient stays in the residual, and the second cancels it."""
    layer = nn.Linear(WIDTH, WIDTH, bias=False)
    relaxed = loops.attach(spec, layer)
    gradient, total = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)), 0.0
    for small in [-1 / 32] + [1 / 32] * 65:
        gradient[0, 0] = small
        layer.zero_grad()
        (layer.weight * gradient).sum().backward()
        total += layer.weight.grad[0, 0].item()
        loops.idle_step(relaxed)
    relaxed.detach()
    return total


@PLANS
def test_a_gradient_that_has_cancelled_its_residual_is_not_lost(pool: Pool, spec: str, workers: int) -> None:
    assert pool.run(sum_after_cancellation, workers, spec)[0] == pytest.approx(2, abs=0.8)


def mean_of_masked_gradients(rank: int, _workers: int) -> float:
    """Return the largest mean over time among the elements whose gradient is always 0."""
    layer = nn.Linear(WIDTH, WIDTH, bias=False)
    relaxed = loops.attach("relax gradients { compress = 1bit, feedback = capped }", layer)
    is_kept, total = torch.arange(WIDTH) % 8 != 0, torch.zeros(WIDTH, WIDTH)
    torch.manual_seed(rank)
    for _ in range(50):
        layer.zero_grad()
        (layer.weight * torch.randn(WIDTH, WIDTH) * is_kept).sum().backward()
        total += layer.weight.grad
        loops.idle_step(relaxed)
    relaxed.detach()
    return total[:, ~is_kept].abs().max().item() / 50


@pytest.mark.slow
def test_a_codec_without_zero_has_feedback_for_its_zeros(pool: Pool) -> None:
    """Without feedback, each zero would be sent as about 0.8 in each step."""
    assert pool.run(mean_of_masked_gradients, 2)[0] < 0.2
