"""Programs in a training loop: bodies without a step, accumulation, skipped steps, dropped models."""

import copy
import gc
import pickle
import time
import weakref
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from pool import Pool
from torch import nn
from waiting import time_out, while_waiting

from relaxc.comm.failure import IDLE_AFTER
from relaxc.model import training_objects

ATC = "relax with dpsgd_atc"
AHEAD = "relax with dpsgd"
CHOCO = "relax with choco"
TRACKING = """
algorithm tracking(topology = ring) {
  state track = 0
  state last = 0
  track = mix(track, topology) + grad - last
  last = grad
  grad = track
  step
  weight = mix(weight, topology)
}
relax with tracking
"""
OWNING = "algorithm own { grad = mean(grad, compress = 8bit)  weight -= lr * grad * (1 + 0 * t) }\nrelax with own"


def mixed(all_weights: list[list[torch.Tensor]], rank: int) -> list[torch.Tensor]:
    """A ring of two or three workers is complete, so a mix is the mean."""
    return [sum(w[n] for w in all_weights) / len(all_weights) for n in range(len(all_weights[0]))]


def adapt_then_combine(rank: int, workers: int) -> None:
    """Compare with the same algorithm on the weights of all workers, in one process."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(ATC).attach(model, optimizer)
    team = [loops.bare_copy(model) for _ in range(workers)]
    rules = [loops.sgd(m) for m in team]
    for t in range(4):
        loops.step(model, optimizer, rank, t)
        for w, (m, rule) in enumerate(zip(team, rules, strict=True)):
            loops.step(m, rule, w, t)
        means = mixed([loops.weights(m) for m in team], rank)
        for m in team:
            for p, mean in zip(m.parameters(), means, strict=True):
                p.data.copy_(mean)
        loops.close(loops.weights(model), means, 1e-5)
    relaxed.detach()


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_weights_are_complete_after_the_step(pool: Pool, workers: int) -> None:
    pool.run(adapt_then_combine, workers)


def loaded(rank: int, workers: int, spec: str) -> None:
    """The next iteration starts from weights that were loaded after attach."""
    results = []
    for late in (False, True):
        model = loops.mlp()
        if not late:
            model.load_state_dict(loops.mlp(9).state_dict())
        optimizer = loops.sgd(model)
        relaxed = loops.plan(spec).attach(model, optimizer)
        if late:
            model.load_state_dict(loops.mlp(9).state_dict())
        for t in range(3):
            loops.step(model, optimizer, rank, t)
        results.append(loops.weights(model))
        relaxed.detach()
    loops.same(*results)


@pytest.mark.parametrize("spec", [AHEAD, ATC])
def test_weights_loaded_after_attach(pool: Pool, spec: str) -> None:
    pool.run(loaded, 2, spec)


def in_parts(rank: int, workers: int) -> None:
    """Calling the parts of a model one by one, as a LightningModule does, works like calling the model."""
    results = []
    for whole in (True, False):
        model = loops.mlp()
        optimizer = loops.sgd(model)
        relaxed = loops.plan(ATC).attach(model, optimizer)
        for t in range(3):
            inputs, targets = loops.batch(rank, t)
            optimizer.zero_grad()
            out = inputs
            for part in [model] if whole else model:
                out = part(out)
            nn.functional.mse_loss(out, targets).backward()
            optimizer.step()
        results.append(loops.weights(model))
        relaxed.detach()
    loops.same(*results)


def test_a_forward_in_parts(pool: Pool) -> None:
    pool.run(in_parts, 2)


def accumulated(rank: int, workers: int, spec: str, with_no_sync: bool) -> None:
    """Four micro-batches and one step are one iteration, like one backward of their sum."""
    results = []
    for split in (True, False):
        model = loops.mlp()
        optimizer = loops.sgd(model)
        relaxed = loops.plan(spec).attach(model, optimizer)
        for t in range(3):
            optimizer.zero_grad()
            if split:
                for micro in range(4):
                    if with_no_sync and micro < 3:
                        with relaxed.no_sync():
                            loops.backward(model, rank, 4 * t + micro)
                    else:
                        loops.backward(model, rank, 4 * t + micro)
            else:
                sum(loops.loss(model, loops.batch(rank, 4 * t + micro)) for micro in range(4)).backward()
            optimizer.step()
        assert relaxed.stats()["iterations"] == 3
        results.append(loops.weights(model))
        relaxed.detach()
    loops.close(results[0], results[1], 1e-5)


@pytest.mark.parametrize(("spec", "with_no_sync"), [(ATC, False), (ATC, True), (AHEAD, False), (TRACKING, True)])
def test_accumulation(pool: Pool, spec: str, with_no_sync: bool) -> None:
    pool.run(accumulated, 2, spec, with_no_sync)


def twice_before_the_step(rank: int, workers: int) -> None:
    model = loops.mlp()
    relaxed = loops.plan(TRACKING).attach(model, loops.sgd(model))
    loops.backward(model, rank, 0)
    loss = loops.loss(model, loops.batch(rank, 1))
    assert "no_sync" in loops.refused("RX0615", loss.backward)
    relaxed.detach()


def test_a_program_that_exchanges_gradients_needs_no_sync(pool: Pool) -> None:
    pool.run(twice_before_the_step, 2)


def owning(rank: int, workers: int) -> None:
    """Without `step` the plan updates the weights, with the learning rate that the scheduler sets for each group."""
    model = loops.mlp()
    groups = [{"params": model[:2].parameters()}, {"params": model[2:].parameters(), "lr": 0.02}]
    optimizer = torch.optim.SGD(groups, lr=0.1)
    clock = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    relaxed = loops.plan(OWNING).attach(model, optimizer)
    for t in range(3):
        before = loops.weights(model)
        optimizer.zero_grad()
        loops.backward(model, rank, t)
        grads = loops.gradients(model)
        optimizer.step()
        rates = [g["lr"] for g in optimizer.param_groups]
        clock.step()
        assert all(p.grad is not None for p in model.parameters()), "gradients must be restored after the step"
        wanted = [w - rates[n > 1] * g for n, (w, g) in enumerate(zip(before, grads, strict=True))]
        loops.close(loops.weights(model), wanted, 1e-6)
    assert not optimizer.state, "the optimizer itself has made no update"
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])
    relaxed.detach()


def test_a_program_that_makes_the_update(pool: Pool) -> None:
    pool.run(owning, 2)


def checks_of_settings(rank: int, workers: int) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(20)))
    groups = [{"params": model[:10].parameters()}, {"params": model[10:].parameters()}]
    with patch.object(training_objects, "_refuse_unused", wraps=training_objects._refuse_unused) as check:
        loops.plan(OWNING).attach(model, torch.optim.SGD(groups, lr=0.1)).detach()
    assert check.call_count == len(groups)


def test_the_settings_are_checked_once_for_each_group(pool: Pool) -> None:
    pool.run(checks_of_settings, 2)


def ignored(rank: int, workers: int, name: str, value: float) -> None:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, **{name: value})
    sentence = loops.refused("RX0415", lambda: loops.plan(OWNING).attach(model, optimizer))
    assert f"{name} = {value:g}" in sentence and f"set {name} to 0" in sentence
    loops.plan(ATC).attach(model, optimizer).detach()


@pytest.mark.parametrize(("name", "value"), [("weight_decay", 0.01), ("momentum", 0.9)])
def test_settings_that_would_be_ignored(pool: Pool, name: str, value: float) -> None:
    pool.run(ignored, 2, name, value)


def without_optimizer(rank: int, workers: int) -> None:
    model = loops.mlp()
    partly = torch.optim.SGD(model[:2].parameters(), lr=0.1)
    sentence = loops.refused("RX0414", lambda: loops.plan(ATC).attach(model, partly))
    assert "2.weight" in sentence
    lbfgs = torch.optim.LBFGS(model.parameters())
    assert "another optimizer" in loops.refused("RX0614", lambda: loops.plan(ATC).attach(model, lbfgs))
    loops.plan(loops.EXACT).attach(model, partly).detach()


def test_missing_optimizers_are_refused(pool: Pool) -> None:
    pool.run(without_optimizer, 2)


def bad_count(rank: int, workers: int) -> None:
    model = loops.mlp()
    spec = "relax with dpsgd { topology = hypercube }"
    sentence = loops.refused("RX0608", lambda: loops.plan(spec).attach(model, loops.sgd(model)))
    assert "power of two" in sentence


def test_a_topology_for_other_numbers_of_workers_is_refused(pool: Pool) -> None:
    pool.run(bad_count, 3)


def with_closure(rank: int, workers: int) -> None:
    model, same = loops.mlp(), loops.mlp()
    optimizer, other = loops.sgd(model), loops.sgd(same)
    relaxed, plain = loops.plan(TRACKING).attach(model, optimizer), loops.plan(TRACKING).attach(same, other)

    def closure(t: int) -> torch.Tensor:
        optimizer.zero_grad()
        loss = loops.loss(model, loops.batch(rank, t))
        loss.backward()
        return loss

    for t in range(3):
        assert optimizer.step(lambda t=t: closure(t)).item() > 0
        loops.step(same, other, rank, t)
    loops.same(loops.weights(model), loops.weights(same))
    relaxed.detach(), plain.detach()


def test_a_step_with_a_closure(pool: Pool) -> None:
    pool.run(with_closure, 2)


def skipped(rank: int, workers: int, at: int) -> None:
    """GradScaler skips a step of worker 1. The other worker does not hang, and the weights are mixed without an
    update."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**4)
    relaxed = loops.plan(ATC).attach(model, optimizer, scaler=scaler)
    for t in range(4):
        optimizer.zero_grad()
        scaled = scaler.scale(loops.loss(model, loops.batch(rank, t)))
        if rank == 1 and t == at:
            scaled = scaled * float("inf")
        before = loops.weights(model)
        scaled.backward()
        scaler.step(optimizer)
        if rank == 1 and t == at:
            loops.same(loops.weights(model), before)
        scaler.update()
    optimizer.zero_grad()
    assert relaxed.stats()["iterations"] == 4
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])  # a ring of two averages
    assert all(torch.isfinite(w).all() for w in everyone[0])
    relaxed.detach()


@pytest.mark.parametrize("at", [1, 3])
def test_a_step_that_one_scaler_skips(pool: Pool, at: int) -> None:
    pool.run(skipped, 2, at)


def skipped_without_step(rank: int, workers: int, spec: str) -> None:
    """GradScaler skips the step of infinite gradients. A body that makes the update itself must not change the
    weights."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
    relaxed = loops.plan(spec).attach(model, optimizer, scaler=scaler)
    for t in range(4):
        loss = scaler.scale(loops.loss(model, loops.batch(rank, t))) * (float("inf") if rank == 1 and t == 2 else 1.0)
        optimizer.zero_grad()  # after the forward, which must still see the gradients of the skipped step
        loss.backward()
        scaler.step(optimizer)
        scaler.update()
        model.state_dict()
    assert all(torch.isfinite(w).all() for w in loops.weights(model))
    relaxed.detach()


OWN_UPDATES = ["grad = mean(grad, compress = 8bit)  weight -= lr * grad", "weight -= lr * mix(grad, ring)"]


@pytest.mark.parametrize("body", OWN_UPDATES)
def test_a_skipped_step_of_a_body_that_makes_the_update(pool: Pool, body: str) -> None:
    pool.run(skipped_without_step, 2, f"algorithm own1 {{ {body} }}\nrelax with own1")


def zeros_in_one_micro_batch(rank: int, workers: int) -> None:
    """Gradients of zero are gradients, so the next micro-batch belongs to the same iteration."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(ATC).attach(model, optimizer)
    for t in range(3):
        optimizer.zero_grad()
        (loops.loss(model, loops.batch(rank, t)) * (0.0 if rank == 1 else 1.0)).backward()
        loops.backward(model, rank, 10 + t)
        optimizer.step()
    assert relaxed.stats()["iterations"] == 3
    relaxed.detach()


def test_a_micro_batch_with_zeros(pool: Pool) -> None:
    pool.run(zeros_in_one_micro_batch, 2)


def differing_groups(rank: int, workers: int) -> None:
    model = loops.mlp()
    parts = [model[:2].parameters(), model[2:].parameters()]
    groups = [{"params": list(p)} for p in parts] if rank == 0 else [{"params": list(model.parameters())}]
    optimizer = torch.optim.SGD(groups, lr=0.1)
    sentence = loops.refused("RX0601", lambda: loops.plan(ATC).attach(model, optimizer))
    assert "the workers differ in group of the optimizers: rank 0 has 2.weight 0.1, rank 1 has 2.weight 0.0" in sentence


def test_workers_with_other_parameter_groups(pool: Pool) -> None:
    pool.run(differing_groups, 2)


def told(rank: int, workers: int) -> None:
    """The bytes are those of the plan, and replicas are compared."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan("relax with one_bit_adam { warmup = 2 }").attach(model, optimizer, check_every=1)
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    stats = relaxed.stats()
    assert stats["bytes_sent"] - stats["control_bytes"] == stats["predicted_bytes"] > 0
    assert stats["iterations"] == 4 and stats["program_exchanges"] == 4
    assert stats.pop("transport") == "gloo"
    assert all(isinstance(value, (int, float)) for value in stats.values())
    relaxed.detach()


def test_stats_of_a_program(pool: Pool) -> None:
    pool.run(told, 2)


def drifting(rank: int, workers: int) -> None:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(OWNING).attach(model, optimizer, check_every=1)
    loops.step(model, optimizer, rank, 0)
    with torch.no_grad():
        model[0].bias *= 1 - rank / 2
    assert "0.bias" in loops.refused("RX0605", lambda: loops.step(model, optimizer, rank, 1))
    relaxed.detach()


def test_replicas_that_must_be_equal_are_compared(pool: Pool) -> None:
    pool.run(drifting, 2)


def scale_is_unseen(rank: int, workers: int) -> None:
    """States of gradients are saved without the loss scale, which changes during the training."""
    results = []
    for scaled in (False, True):
        model = loops.mlp()
        optimizer = loops.sgd(model)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**8, growth_interval=2, enabled=scaled)
        relaxed = loops.plan(TRACKING).attach(model, optimizer, scaler=scaler if scaled else None)
        for t in range(5):
            optimizer.zero_grad()
            scaler.scale(loops.loss(model, loops.batch(rank, t))).backward()
            scaler.step(optimizer)
            scaler.update()
        results.append(loops.weights(model))
        relaxed.detach()
    loops.close(*results, 1e-6)


def test_a_program_sees_gradients_without_the_loss_scale(pool: Pool) -> None:
    pool.run(scale_is_unseen, 2)


def several_optimizers(rank: int, workers: int) -> None:
    """Each optimizer has its own count of iterations. One that steps half as often mixes half as often."""
    model = loops.mlp()
    fast, slow = loops.sgd(model[:2]), loops.sgd(model[2:])
    relaxed = loops.plan(ATC).attach(model, [fast, slow])
    for t in range(4):
        model.zero_grad()
        loops.backward(model, rank, t)
        fast.step()
        if t % 2:
            slow.step()
    counts = [programs.t for programs in relaxed._programs.per_optimizer]
    assert counts == [4, 2]
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])
    relaxed.detach()


def test_several_optimizers(pool: Pool) -> None:
    pool.run(several_optimizers, 2)


def layouts(rank: int, workers: int) -> None:
    """Weights in channels_last and transposed memory are mixed element by element. Gradients have other strides."""
    torch.manual_seed(rank)
    model = nn.ModuleDict({"conv": nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)})
    model.register_parameter("turned", nn.Parameter(torch.randn(5, 7).t()))
    model.forward = lambda x: (model["conv"](x).sum() + (model.turned.contiguous() ** 2).sum()) * (rank + 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxed = loops.plan(TRACKING).attach(model, optimizer)
    team = [loops.bare_copy(model) for _ in range(workers)]
    model(torch.ones(2, 3, 5, 5)).backward()
    grads = loops.everywhere(loops.gradients(model), workers)
    optimizer.step()
    wanted = [p - 0.01 * sum(g[n] for g in grads) / workers for n, p in enumerate(loops.weights(team[0]))]
    loops.close(loops.weights(model), wanted, 1e-5)
    relaxed.detach()


def test_memory_layouts(pool: Pool) -> None:
    pool.run(layouts, 2)


def copies(rank: int, workers: int) -> None:
    """The hooks of a copied or pickled model do nothing. A dropped model is collected."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(CHOCO).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other(torch.zeros(1, 6))
        other.state_dict()
    gone: Any = weakref.ref(model)
    del model, optimizer, relaxed, other
    gc.collect()
    assert gone() is None


def test_copies_and_dropped_models(pool: Pool) -> None:
    pool.run(copies, 2)


def compiled(rank: int, workers: int, before: bool) -> None:
    model, plain = loops.mlp(), loops.mlp()
    optimizer, other = loops.sgd(model), loops.sgd(plain)
    running: Any = torch.compile(model, backend="eager") if before else model
    relaxed, same = loops.plan(ATC).attach(model, optimizer), loops.plan(ATC).attach(plain, other)
    running = running if before else torch.compile(model, backend="eager")
    for t in range(4):
        optimizer.zero_grad()
        loops.loss(running, loops.batch(rank, t)).backward()
        optimizer.step()
        loops.step(plain, other, rank, t)
    loops.same(loops.weights(model), loops.weights(plain))
    relaxed.detach(), same.detach()


@pytest.mark.slow
@pytest.mark.parametrize("before", [True, False])
def test_a_compiled_model(pool: Pool, before: bool) -> None:
    pool.run(compiled, 2, before)


READING = """
algorithm reading { step
  weight = mix(weight, ring)
  weight -= lr * optimizer.weight_decay * weight + 0.1 * optimizer.momentum_buffer }
relax with reading
"""


def reading(rank: int, workers: int) -> None:
    """A program reads settings and states of the optimizer, also after its state was loaded."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.02)
    relaxed = loops.plan(READING).attach(model, optimizer)
    alone = [loops.bare_copy(model) for _ in range(workers)]
    rules = [torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9, weight_decay=0.02) for m in alone]
    for t in range(4):
        if t == 2:
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        loops.step(model, optimizer, rank, t)
        for w, (m, rule) in enumerate(zip(alone, rules, strict=True)):
            loops.step(m, rule, w, t)
        means = mixed([loops.weights(m) for m in alone], rank)
        for m, rule in zip(alone, rules, strict=True):
            for p, mean in zip(m.parameters(), means, strict=True):
                p.data.copy_(mean - 0.1 * 0.02 * mean - 0.1 * rule.state[p]["momentum_buffer"])
        loops.close(loops.weights(model), loops.weights(alone[rank]), 1e-5)
    relaxed.detach()


def test_a_program_reads_the_optimizer(pool: Pool) -> None:
    pool.run(reading, 2)


def reading_betas(rank: int, _workers: int) -> None:
    """The groups have different betas, and a scheduler such as OneCycleLR changes them between steps."""
    model = loops.mlp()
    first, *others = model.parameters()
    optimizer = torch.optim.Adam([{"params": [first], "betas": (0.25, 0.5)}, {"params": others}])
    spec = "algorithm a { step  weight = 0 * mix(weight, ring) + optimizer.beta1 + 10 * optimizer.beta2 }\nrelax with a"
    assert "no number beta1" in loops.refused("RX0417", lambda: loops.plan(spec).attach(model, loops.sgd(model)))
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t, beta1 in enumerate((0.5, 0.75)):
        optimizer.param_groups[1]["betas"] = beta1, 0.875
        loops.step(model, optimizer, rank, t)
        assert (first == 5.25).all() and all((other == beta1 + 8.75).all() for other in others)
    relaxed.detach()


def test_a_program_reads_the_betas_of_its_parameter_group(pool: Pool) -> None:
    pool.run(reading_betas, 2)


def lacking(rank: int, workers: int) -> None:
    model = loops.mlp()
    spec = "algorithm a { step weight = mix(weight, ring) * (1 - optimizer.momentum / 1000) }\nrelax with a"
    adam = torch.optim.Adam(model.parameters())
    message = loops.refused("RX0417", lambda: loops.plan(spec).attach(model, adam))
    assert "it has lr" in message and "beta1, beta2" in message
    loops.plan(READING).attach(model, adam)
    assert "it keeps exp_avg" in loops.refused("RX0417", lambda: loops.step(model, adam, rank, 0))


def test_missing_state_of_the_optimizer_is_refused(pool: Pool) -> None:
    pool.run(lacking, 2)


def seen_by_autograd(rank: int, workers: int) -> None:
    """Autograd counts weights that a kernel writes as changed, so an old graph cannot be run backward."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(OWNING).attach(model, optimizer)
    loss = loops.loss(model, loops.batch(rank, 0))
    loss.backward(retain_graph=True)
    optimizer.step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()
    relaxed.detach()


def test_autograd_sees_what_kernels_write(pool: Pool) -> None:
    pool.run(seen_by_autograd, 1)


def two_models(rank: int, workers: int) -> None:
    """Plans on two models in one process, one for gradients only. Each works as if it were alone."""
    together = []
    for spec in (ATC, CHOCO, loops.CODED):
        model = loops.mlp(len(together))
        together.append((spec, model, loops.sgd(model)))
    plans = [loops.plan(spec).attach(model, optimizer) for spec, model, optimizer in together]
    for t in range(3):
        for _spec, model, optimizer in together:
            loops.step(model, optimizer, rank, t)
    for n, (spec, model, _optimizer) in enumerate(together):
        alone = loops.mlp(n)
        optimizer = loops.sgd(alone)
        relaxed = loops.plan(spec).attach(alone, optimizer)
        for t in range(3):
            loops.step(alone, optimizer, rank, t)
        loops.same(loops.weights(alone), loops.weights(model))
        relaxed.detach()
    for relaxed in plans:
        relaxed.detach()


def test_several_models(pool: Pool) -> None:
    pool.run(two_models, 2)


def frozen(rank: int, workers: int) -> None:
    """A parameter that is frozen during the training has no step, but is still mixed. It can be unfrozen."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(ATC).attach(model, optimizer)
    for t in range(6):
        model[0].weight.requires_grad_(t not in (2, 3))
        optimizer.zero_grad()
        before = model[0].weight.detach().clone()
        loops.backward(model, rank, t)
        optimizer.step()
        if t == 3:
            assert torch.equal(before, model[0].weight), "a frozen weight that is equal on all workers must not change"
    assert not torch.equal(before, model[0].weight)
    relaxed.detach()


def test_a_parameter_is_frozen_and_unfrozen(pool: Pool) -> None:
    pool.run(frozen, 2)


def alone_at_last(rank: int, workers: int) -> str:
    """Worker 1 stops training. Worker 0 raises an error that names it when its wait times out."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(AHEAD).attach(model, optimizer)
    for t in range(2):
        loops.step(model, optimizer, rank, t)
    time.sleep(IDLE_AFTER)  # from now on worker 1 counts as idle
    torch.distributed.barrier()
    if rank == 1:
        torch.distributed.barrier()  # stay alive until worker 0 has raised its error
        return ""
    while_waiting(relaxed, lambda: time_out(relaxed))
    try:
        for t in range(2, 5):
            loops.step(model, optimizer, rank, t)
    except Exception as error:  # noqa: BLE001 - the sentence is what counts
        return str(error)
    finally:
        torch.distributed.barrier()
    return "nothing"


def test_a_worker_that_stops_training_is_named(pool: Pool) -> None:
    sentence = pool.run(alone_at_last, 2)[0]
    assert "RX0603" in sentence and "rank 1 is alive but does not take part in the exchange" in sentence, sentence
