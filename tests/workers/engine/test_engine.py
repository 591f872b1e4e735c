"""The gradient reducer without a compiler: the gradients that it exchanges, and its report at the end of
backward."""

from __future__ import annotations

from typing import Any

import manual_plans as by_hand
import pytest
import torch
from pool import Pool

from relaxc.build.runtime_library import load_runtime
from relaxc.manifest import Manifest
from relaxc.schedule.plan_schedule import Schedule, schedule_plan
from relaxc.training.attach_results import CheckedModel, LoadedKernels
from relaxc.training.comm.process_groups import make_groups, rendezvous_of
from relaxc.training.exchange.transfers import TransferCache, make_reducer
from relaxc.training.model.parameters import read_parameters
from relaxc.training.setup.binding import bind_bucket, make_engine

MATRICES = (">=", "ndim", 2)


class Watch:
    def on_wait(self, _seconds: float, _peer: int) -> None:
        """No wait can fail here."""

    def on_failure(self, iteration: int, bucket: int, peer: int, what: str) -> None:
        raise ConnectionError(f"iteration {iteration} bucket {bucket} peer {peer}: {what}")

    def raise_error(self, code: str, message: str, help: str) -> None:
        raise ValueError(f"{code} {message} {help}")

    def on_backward_exception(self, iteration: int) -> None:
        raise AssertionError(iteration)


def model_of() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(40, 30), torch.nn.Linear(30, 5))


def gradients_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}


def train(model: torch.nn.Module, rank: int, iteration: int) -> None:
    torch.manual_seed(10 * iteration + rank)
    model(torch.randn(3, 40)).square().sum().backward()


def engine_for(manifest: Manifest, model: torch.nn.Module) -> tuple[Any, Any, Schedule]:
    """Return the reducer, its engine, and the schedule."""
    groups, read = make_groups(rendezvous_of(None), 60), read_parameters(model)
    torch.distributed.barrier()  # no worker may leave the group while another still connects
    schedule = schedule_plan(manifest, read.parameters, groups.workers, groups.rank)
    runtime = load_runtime()
    checked = CheckedModel(manifest, None, read, LoadedKernels(str(by_hand.library()), None), ())
    engine = make_engine(checked, groups, Watch(), runtime.Channel(groups.gradients))
    sources = [runtime.AutogradSource(tensor) for tensor in read.tensors]
    buckets = [bind_bucket(checked, bucket, sources, engine) for bucket in schedule.gradient_buckets]
    reducer = make_reducer(engine, TransferCache(engine), buckets, schedule.used_parameters, read.parameters, sources)
    return reducer, engine, schedule


def exchanged(rank: int, workers: int, manifest: Manifest) -> dict[str, Any]:
    torch.manual_seed(0)
    model, alone = model_of(), model_of()
    alone.load_state_dict(model.state_dict())
    reducer, engine, schedule = engine_for(manifest, model)
    told: list[dict[str, torch.Tensor]] = []
    reducer.set_on_backward(lambda: told.append(gradients_of(model)))
    reducer.start(Watch())
    result: dict[str, Any] = {"own": [], "got": []}
    for iteration in range(3):
        model.zero_grad()
        alone.zero_grad()
        train(model, rank, iteration)
        train(alone, rank, iteration)
        result["own"].append(gradients_of(alone))
        result["got"].append(gradients_of(model))
        for bucket in schedule.gradient_buckets:
            reducer.advance(bucket.number)
    reducer.enabled = False
    train(model, rank, 3)
    reducer.drain()
    result |= {
        "told": told,
        "iterations": reducer.iterations,
        "fired": reducer.used_parameters(),
        "counters": engine.counters(),
    }
    result["sent"] = schedule.sent_bytes
    reducer.stop()
    train(model, rank, 4)  # the hooks are gone
    assert len(told) == 3
    return result


PLANS = {
    "dense": by_hand.manifest(by_hand.body(None, by_hand.exchange())),
    "coded": by_hand.manifest(by_hand.body(None, by_hand.exchange(codec=by_hand.EXACT)), piece_bytes=600),
    "matrices only": by_hand.manifest(
        by_hand.body(MATRICES, by_hand.exchange()), by_hand.body(None, None, by_hand.program())
    ),
    "late": by_hand.manifest(by_hand.body(None, by_hand.exchange(codec=by_hand.EXACT), delay=1)),
    "nothing": by_hand.manifest(by_hand.body(None, None, by_hand.program())),
}


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("plan", PLANS)
def test_gradients(pool: Pool, plan: str, workers: int) -> None:
    answers = pool.run(exchanged, workers, PLANS[plan])
    for rank, answer in enumerate(answers):
        for iteration in range(3):
            expected = expected_of(plan, answers, rank, iteration)
            for name, value in answer["got"][iteration].items():
                torch.testing.assert_close(value, expected[name], rtol=1e-5, atol=1e-6)
                assert torch.equal(answer["told"][iteration][name], value)
        assert (answer["iterations"], answer["fired"]) == (3, [True] * 4)
        assert answer["counters"]["bytes_sent"] == 3 * answer["sent"]


def expected_of(plan: str, answers: list[dict[str, Any]], rank: int, iteration: int) -> dict[str, torch.Tensor]:
    own = answers[rank]["own"][iteration]
    back = 1 if plan == "late" else 0
    if iteration < back:
        return {name: torch.zeros_like(value) for name, value in own.items()}
    every = [answer["own"][iteration - back] for answer in answers]
    mean = {name: sum(e[name] for e in every) / len(every) for name in own}
    untouched = {"nothing": own, "matrices only": {n: v for n, v in own.items() if v.dim() < 2}}.get(plan, {})
    return mean | untouched


def raising(rank: int, _workers: int) -> tuple[str, int]:
    model = model_of()
    reducer, _engine, _schedule = engine_for(PLANS["dense"], model)

    def refuse() -> None:
        raise ArithmeticError("no more")

    reducer.set_on_backward(refuse)
    reducer.start(Watch())
    with pytest.raises(ArithmeticError, match="no more"):
        train(model, rank, 0)
    reducer.set_on_backward(None)
    train(model, rank, 1)
    reducer.drain()
    reducer.stop()
    return "raised", reducer.iterations


def test_backward_raises_errors_of_the_exchange(pool: Pool) -> None:
    assert pool.run(raising, 2) == [("raised", 2)] * 2


def absent(rank: int, _workers: int) -> list[bool]:
    """A parameter whose hook does not run is reported as absent, whether or not it is exchanged."""
    model = model_of()
    reducer, _engine, _schedule = engine_for(PLANS["nothing"], model)
    reducer.start(Watch())
    model[0](torch.ones(1, 40)).sum().backward()
    fired: list[bool] = reducer.used_parameters()
    reducer.stop()
    return fired


def test_workers_without_a_gradient_are_reported(pool: Pool) -> None:
    assert pool.run(absent, 1) == [[True, True, False, False]]
