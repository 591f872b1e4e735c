"""The delayed specs scale the steps of each worker, and keep the weight decay of DDP."""

from contextlib import nullcontext
from functools import partial
from itertools import pairwise

import loops
import pytest
import torch
import torch.distributed as dist
from folders import ROOT
from pool import Pool
from same_members import end_view, same_members

import relaxc

STEPS, RATE, DECAY = 400, 0.02, 0.1
ALGORITHM = (ROOT / "specs" / "late_updates.relax").read_text().partition("\nparam ")[0]
UNWEIGHTED = ALGORITHM.replace("own + emphasis *", "own + 0 * emphasis *") + "\nrelax with late_updates"
"""The spec without its weighting, and without its statement for a vocabulary."""
OPTIMIZERS = {
    "AdamW": partial(torch.optim.AdamW, lr=RATE, weight_decay=DECAY),
    "SGD": partial(torch.optim.SGD, lr=RATE, momentum=0.75, weight_decay=DECAY / 4),  # the same effective decay
    "Rprop": torch.optim.Rprop,
}


def decayed(rank: int, workers: int, spec: str, kind: str) -> list[float]:
    """Return the weights of a parameter whose gradient is 0, and of a parameter that gets no gradient."""
    model = torch.nn.ParameterList(torch.ones(64) for _ in range(2))
    model.forward = lambda: 0 * model[0].sum()  # type: ignore[method-assign]
    optimizer = OPTIMIZERS[kind](model.parameters())
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    for _ in range(STEPS):
        torch.nn.Module.__call__(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return [weight.mean().item() for weight in model]


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["late_updates", "late_vocabulary"])
@pytest.mark.parametrize("optimizer", ["AdamW", "SGD"])
def test_the_weights_decay_as_with_ddp(pool: Pool, optimizer: str, spec: str) -> None:
    for used, unused in pool.run(decayed, 4, spec, optimizer):
        assert (used, unused) == (pytest.approx((1 - RATE * DECAY) ** STEPS, abs=0.01), pytest.approx(1, abs=1e-5))


def factors(rank: int, workers: int, kind: str, schedule: list[float], algorithm: str = "late_updates") -> list[float]:
    """Return for each step the factor by which the algorithm has multiplied the optimizer's update."""
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    optimizer = getattr(torch.optim, kind)(model.parameters())
    relaxed = relaxc.compile(f"relax with {algorithm} {{ compress = none }}").attach(model, optimizer)
    rates = [RATE * factor for factor in schedule]
    own_weights = []
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        output = model(torch.ones(1, dtype=torch.float64))
        own_weights.append(output.item())
        output.backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return [(before - after) / rate for (before, after), rate in zip(pairwise(own_weights), rates, strict=False)]


SCHEDULES = {
    "constant": (1, [1.0] * 30),
    "linear warm-up": (15, [min(1, step / 15) for step in range(1, 90)]),
    "small rise after a plateau": (1, [1.0] * 20 + [1.01] * 20),
    "higher restart": (1, [1.0] * 10 + [0.5] * 10 + [2.0] * 20),
}
"""The length of the warm-up, and the factors of the learning rate."""


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_steps_get_longer_only_after_the_warm_up(pool: Pool, name: str) -> None:
    warm_up, schedule = SCHEDULES[name]
    found, ramp = pool.run(factors, 2, "Adam", schedule)[0], max(5, 2 * warm_up)
    fractions = [min(1, max(0, step - warm_up) / ramp) for step in range(1, len(found) + 1)]
    assert found == pytest.approx([1 + fraction * (2**0.4 - 1) for fraction in fractions])


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "last_factor"), [("late_updates", 5**0.4), ("late_signs", 1.6)])
def test_the_steps_get_longer_more_slowly_with_many_workers(pool: Pool, algorithm: str, last_factor: float) -> None:
    warm_up, schedule = SCHEDULES["linear warm-up"]
    found = pool.run(factors, 5, "Adam", schedule, algorithm)[0]
    fractions = [min(1, max(0, step - warm_up) / (2.5 * warm_up)) for step in range(1, len(found) + 1)]
    assert found == pytest.approx([1 + fraction * (last_factor - 1) for fraction in fractions])


def test_a_warm_up_may_rise_once_in_each_epoch(pool: Pool) -> None:
    found = pool.run(factors, 2, "Adam", [epoch / 4 for epoch in (1, 2, 3, 4) for _ in range(10)])[0]
    assert found[::10] == pytest.approx([1] * 4)


def test_a_loop_may_set_the_rate_only_after_its_first_step(pool: Pool) -> None:
    found = pool.run(factors, 2, "Adam", [1.0] + [step / 15 for step in range(2, 16)])[0]
    assert found[2:] == pytest.approx([1] * 12)


def test_the_steps_of_sgd_keep_their_length(pool: Pool) -> None:
    found = pool.run(factors, 2, "SGD", [1.0] * 30)[0]
    assert found == pytest.approx([1] * len(found))


def with_rare_tokens(rank: int, workers: int, spec: str, period: int, is_for_all: bool) -> float:
    """Return Adam's mean step, as a fraction of its rate, for an output layer whose gradients add up to 0.

    As for a rare token, the gradient is small in most steps. Once in `period` steps, it is large and has the opposite
    sign: on all workers if `is_for_all`, and otherwise only on rank 0.
    """
    model = torch.nn.Linear(1, 256, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), lr=RATE, betas=(0.9, 0.95))
    wrapped, means = relaxc.DistributedDataParallel(model, spec=spec), []
    large = -period if is_for_all else -period * workers * (rank == 0)
    for step in range(2 * STEPS):
        wrapped(torch.tensor([1.0 + large * (step % period == 0)])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        means.append(model.weight.mean().item())
    wrapped.detach()
    return (means[STEPS - 1] - means[-1]) / (STEPS * RATE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("specs", "period", "is_for_all"),
    [
        ((UNWEIGHTED, "late_updates"), 100, True),
        ((UNWEIGHTED, "late_updates"), 20, False),
        (("relax with late_sparse { part = 10% }", "late_sparse --set part=10%"), 100, True),
    ],
    ids=["rare", "on one worker", "rare with late_sparse"],
)
def test_the_weights_of_a_rare_token_do_not_drift(pool: Pool, specs: tuple, period: int, is_for_all: bool) -> None:
    with_own_moments, with_the_spec = (pool.run(with_rare_tokens, 2, spec, period, is_for_all)[0] for spec in specs)
    assert abs(with_the_spec) < with_own_moments / 3


def with_unlike_data(rank: int, _workers: int, spec: str) -> float:
    """Return a weight whose optimum is 0. Two workers pull it to -1 and 9, the first one 9 times as strongly."""
    torch.nn.init.zeros_((model := torch.nn.Linear(1, 1, bias=False)).weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=RATE, betas=(0.9, 0.95))
    relaxed = loops.plan(spec).attach(model, optimizer)
    (target, factor), draw = [(-1, 9), (9, 1)][rank], torch.Generator().manual_seed(rank)
    for noise in 3 * torch.randn(STEPS, generator=draw):
        (factor * (model(torch.ones(1)) - target - noise) ** 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return model.weight.item()


@pytest.mark.slow
def test_the_weighted_mean_finds_the_optimum_of_non_iid_data(pool: Pool) -> None:
    unweighted, weighted = (pool.run(with_unlike_data, 2, spec)[0] for spec in (UNWEIGHTED, "late_updates"))
    assert unweighted > 1.5 and abs(weighted) < unweighted / 3


def steps_of_rows(rank: int, workers: int, spike: float) -> list[float]:
    """Return the mean step of an output layer's even rows and odd rows, as multiples of Adam's step, after 100 steps.

    The gradients are constant, and 1,000 times as large in the even rows. In one step, rank 1 multiplies its gradients
    by `spike`.
    """
    model = torch.nn.Linear(16, 256, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), lr=RATE, betas=(0.9, 0.95))
    wrapped = relaxc.DistributedDataParallel(model, spec="late_updates")
    for step in range(140):
        if step == 100:
            before = model.weight.detach().clone()
        scale = spike if (step, rank) == (10, 1) else 1
        (scale * wrapped(torch.ones(16)) * torch.tensor([1, 1e-3]).repeat(128)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    wrapped.detach()
    return ((before - model.weight).view(128, 2, 16).mean((0, 2)) / (40 * RATE)).tolist()


@pytest.mark.slow
def test_rows_whose_second_moment_rounds_to_0_take_no_huge_steps(pool: Pool) -> None:
    large, small = pool.run(steps_of_rows, 2, 1)[0]
    assert large == pytest.approx(2**0.5, rel=0.05) and large <= small < 1.5 * large


@pytest.mark.slow
def test_a_gradient_spike_does_not_stop_the_vocabulary(pool: Pool) -> None:
    assert min(pool.run(steps_of_rows, 2, 1000)[0]) > 0.05


class LowRankAdam(torch.optim.SGD):
    """Stands for GaLore, whose second moment is smaller than its parameter."""

    def step(self) -> None:
        super().step()
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["exp_avg_sq"] = torch.ones(len(parameter), 4)


def language_model_bytes(rank: int, workers: int, spec: str, kind: type, max_norm: float) -> int:
    """Train a small language model with clipping, and return the bytes that this worker has sent."""
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Embedding(256, 16), torch.nn.Linear(16, 16), torch.nn.Linear(16, 256))
    optimizer, wrapped = kind(model.parameters(), lr=RATE), relaxc.DistributedDataParallel(model, spec=spec)
    for tokens in torch.randint(256, (40, 8)):
        torch.nn.functional.cross_entropy(wrapped(tokens), tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()
        optimizer.zero_grad()
    relaxed = wrapped.relaxed
    wrapped.detach()
    return relaxed.stats()["bytes_sent"] - relaxed.stats()["control_bytes"]


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["late_updates", "late_signs"])
def test_clipping_costs_no_bytes(pool: Pool, spec: str) -> None:
    clipped, unclipped = (pool.run(language_model_bytes, 2, spec, torch.optim.AdamW, norm) for norm in (0.01, 1e9))
    assert clipped == unclipped


def test_a_second_moment_of_another_shape_is_ignored(pool: Pool) -> None:
    assert all(pool.run(language_model_bytes, 2, "late_updates", LowRankAdam, 1.0))


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["late_updates", "late_vocabulary"])
def test_an_optimizer_needs_no_weight_decay(pool: Pool, spec: str) -> None:
    assert pool.run(decayed, 2, spec, "Rprop") == [[1, 1]] * 2


def with_own_features(rank: int, workers: int, event: str) -> list[float]:
    """Return the change of each weight in 30 steps after an event. Only worker i has a gradient for weight i."""
    torch.nn.init.ones_((model := torch.nn.Linear(workers, 1, bias=False)).weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3, betas=(0.9, 0.9))
    with same_members(workers) if event == "new view" else nullcontext() as membership:
        relaxed = loops.plan("late_updates").attach(model, optimizer, membership=membership)
        for step in range(100):
            if step == 70:
                (emphasis,) = (value for key, value in relaxed.state_dict().items() if key.startswith("state/emphasis"))
                assert emphasis.tolist() == ([1, -1] if rank == 0 else [-1, 1])
                if membership is not None:
                    end_view(membership)
                else:
                    dist.broadcast_object_list(saved := [model.state_dict(), optimizer.state_dict()])
                    model.load_state_dict(saved[0])
                    optimizer.load_state_dict(saved[1])
                before = model.weight.detach().clone()
            model(torch.eye(workers)[rank]).backward()
            optimizer.step()
            optimizer.zero_grad()
        (emphasis,) = (value for key, value in relaxed.state_dict().items() if key.startswith("state/emphasis"))
        assert not emphasis.any()
        relaxed.detach()
    return (before - model.weight).flatten().tolist()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["resume from rank 0", "new view"])
def test_no_worker_keeps_an_emphasis_that_belongs_to_other_workers(pool: Pool, event: str) -> None:
    assert min(pool.run(with_own_features, 2, event)[0]) > 0.01


def pruned(rank: int, _workers: int) -> float:
    """Return the largest weight, some steps after all workers have set their weights from 1 to 0."""
    torch.nn.init.ones_((model := torch.nn.Linear(512, 1, bias=False)).weight)
    optimizer, draw = torch.optim.Adam(model.parameters(), lr=1e-6), torch.Generator().manual_seed(rank)
    relaxed = loops.plan("late_updates").attach(model, optimizer)
    for step in range(100):
        if step == 70:
            torch.nn.init.zeros_(model.weight)
        model(torch.randn(512, generator=draw)).backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return model.weight.abs().max().item()


@pytest.mark.slow
def test_an_edit_of_the_weights_is_not_weighted(pool: Pool) -> None:
    assert max(pool.run(pruned, 3)) < 1e-3
