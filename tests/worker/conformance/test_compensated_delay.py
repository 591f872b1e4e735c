"""`relax gradients` compensates for its delay in ordinary training loops. Only `predict` knows the formula."""

import loops
import pytest
import torch
from log_lines import warned
from pool import Pool
from same_members import end_view, same_members
from torch import nn

from relaxc.compiler.pipeline import manifest_of, read_spec

SPEC = "relax gradients { delay = 1 }"
CLIP = 0.3


def predict(trained: torch.Tensor, update: torch.Tensor, lead: torch.Tensor, delay: int) -> torch.Tensor:
    """Return the predicted weights, from the sum of all updates, the last update and the last lead."""
    return trained + (delay + 3) * update - lead / 2


def model_with_unused_parameter() -> nn.Sequential:
    model = loops.mlp()
    model.register_parameter("unused", nn.Parameter(torch.ones(3)))
    return model


def reference(workers: int, delay: int, iterations: int, overflow: int) -> list[list[torch.Tensor]]:
    """Return the weights after each iteration, computed in plain torch. The gradient of `overflow` is left out."""
    model = model_with_unused_parameter()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    trained, means, history = loops.weights(model), [], []
    for t in range(iterations):
        means.append(loops.mean_alone(model, workers, lambda m, r, t=t: [loops.backward(m, r, n) for n in (t, t + 50)]))
        before = loops.weights(model)
        if t >= delay and t - delay != overflow:
            for parameter, mean in zip(model.parameters(), means[t - delay], strict=True):
                parameter.grad = torch.zeros_like(parameter) if mean is None else mean.float()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            optimizer.step()
        for parameter, old, total in zip(model.parameters(), before, trained, strict=True):
            update, lead = parameter.detach() - old, old - total
            parameter.data.copy_(predict(total.add_(update), update, lead, delay))
        history.append(loops.weights(model))
    return history


def full_loop(rank: int, workers: int, delay: int) -> None:
    model, overflow = model_with_unused_parameter(), 2
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    relaxed = loops.plan(f"relax gradients {{ delay = {delay} }}").attach(model, optimizer, scaler=scaler)
    for t, wanted in enumerate(reference(workers, delay, 8, overflow)):
        optimizer.zero_grad()
        with relaxed.no_sync():
            scaler.scale(loops.loss(model, loops.batch(rank, t))).backward()
        factor = float("inf") if (t, rank) == (overflow, 1) else 1.0
        scaler.scale(factor * loops.loss(model, loops.batch(rank, t + 50))).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        scaler.step(optimizer)
        scaler.update()
        loops.close(loops.weights(model), wanted, 1e-4)
    assert scaler.get_scale() == 32.0
    result = loops.weights(model)
    with relaxed.consensus():
        loops.same(loops.weights(model), result)
    relaxed.detach()
    loops.same(loops.weights(model), result)


@pytest.mark.parametrize("delay", [1, 2])
def test_accumulation_clipping_overflow_and_unused_parameters_agree_with_torch(pool: Pool, delay: int) -> None:
    pool.run(full_loop, 2, delay)


def in_bf16(rank: int, workers: int) -> None:
    """When training stands still, the weights return to the sum of the optimizer's updates."""
    model = loops.mlp().bfloat16()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    total = [weight.double() for weight in loops.weights(model)]

    def add_weights(sign: int) -> None:
        for each, weight in zip(total, loops.weights(model), strict=True):
            each.add_(weight.double(), alpha=sign)

    relaxed = loops.plan(SPEC).attach(model, optimizer)
    loops.before_the_program(optimizer, lambda *_: add_weights(1))
    optimizer.register_step_pre_hook(lambda *_: add_weights(-1))  # after the program has removed the lead
    for t in range(150):
        optimizer.param_groups[0]["lr"] = 0.1 if t < 100 else 0.0
        optimizer.zero_grad()
        loops.loss(model, tuple(x.bfloat16() for x in loops.batch(rank, t))).backward()
        optimizer.step()
    for found, wanted in zip(loops.weights(model), total, strict=True):
        # Half of each rounding error returns through the lead, so the errors sum to at most two roundings.
        torch.testing.assert_close(found.double(), wanted, rtol=2**-7, atol=1e-6)
    relaxed.detach()


@pytest.mark.slow
def test_rounding_errors_of_bf16_weights_do_not_add_up(pool: Pool) -> None:
    pool.run(in_bf16, 2)


def one_step_ahead(rank: int, workers: int) -> None:
    """Rank 0 completes its first step before rank 1 begins: the barrier would time out if the step waited."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.without_first_wait(loops.plan(SPEC).attach(model, optimizer))
    if rank == 1:
        torch.distributed.barrier()
    loops.step(model, optimizer, rank, 0)
    if rank == 0:
        torch.distributed.barrier()
    loops.step(model, optimizer, rank, 1)
    relaxed.detach()


def test_the_exchange_overlaps_with_the_next_iteration(pool: Pool) -> None:
    pool.run(one_step_ahead, 2)


def with_new_views(rank: int, workers: int) -> None:
    """A change of the members drops the gradient in flight, and keeps the states of the prediction."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    total = loops.weights(model)

    def add_update(*_: object) -> None:
        for each, parameter in zip(total, model.parameters(), strict=True):
            if parameter.grad is not None:
                each.sub_(parameter.grad, alpha=optimizer.param_groups[0]["lr"])

    optimizer.register_step_post_hook(add_update)
    with same_members(workers) as membership:
        relaxed = loops.plan(SPEC).attach(model, optimizer, membership=membership)
        for t in range(60):
            optimizer.param_groups[0]["lr"] = 0.1 if t < 10 else 0.0
            loops.step(model, optimizer, rank, t)
            if t in (3, 6):
                end_view(membership)
        assert membership.view.number == 3
        loops.close(loops.weights(model), total, 1e-5)
        relaxed.detach()


def test_the_prediction_survives_a_change_of_the_members(pool: Pool) -> None:
    pool.run(with_new_views, 2)


def refusals(rank: int, workers: int) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = loops.mlp()
    optimizers = {
        "RX0414": loops.sgd(model[0]),
        "RX0419": ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1),
        "RX0614": torch.optim.LBFGS(model.parameters()),
    }
    for code, optimizer in optimizers.items():
        loops.refused(code, lambda optimizer=optimizer: loops.plan(SPEC).attach(model, optimizer))


def test_optimizers_that_cannot_run_a_program_are_refused(pool: Pool) -> None:
    pool.run(refusals, 2)


def test_a_low_rank_codec_or_a_plain_delay_is_no_compensated_delay() -> None:
    def compensated(spec: str) -> list[bool]:
        return [body.compensates_delay for body in manifest_of(read_spec(spec), {}, spec).bodies]

    assert compensated("powersgd") == [False, False] and compensated(SPEC) == [True]
    assert compensated("delayed_sgd") == [False]


def momentum_warnings(rank: int, workers: int) -> dict[str, list[str]]:
    model = loops.mlp()
    matrices, vectors = ([p for p in model.parameters() if p.ndim == ndim] for ndim in (2, 1))
    mixed = [torch.optim.AdamW(matrices), torch.optim.SGD(vectors)]
    cases = {
        "plain SGD": (SPEC, torch.optim.SGD([{"params": matrices}, {"params": vectors}])),
        "Adagrad": (SPEC, torch.optim.Adagrad(model.parameters())),
        "small beta1": (SPEC, torch.optim.Adam(model.parameters(), betas=(0.5, 0.999))),
        "second optimizer": (SPEC, mixed),
        "AdamW": (SPEC, torch.optim.AdamW(model.parameters())),
        "momentum": (SPEC, loops.sgd(model)),
        "plain delay": ("relax gradients { delay = 1, compensate = none }", torch.optim.SGD(model.parameters())),
        "other parameters": (f"relax gradients for ndim < 2\n{SPEC}", mixed),
    }
    found = {}
    for name, (spec, optimizer) in cases.items():
        with warned() as caught:
            loops.plan(spec).attach(model, optimizer).detach()
        if messages := [line for line in caught if "RX0433" in line]:
            found[name] = messages
    return found


def test_too_little_momentum_is_reported_once_on_rank_0(pool: Pool) -> None:
    found, of_rank_1 = pool.run(momentum_warnings, 2)
    assert list(found) == ["plain SGD", "Adagrad", "small beta1", "second optimizer"] and not of_rank_1
    assert all("compensate = none" in message for (message,) in found.values())
