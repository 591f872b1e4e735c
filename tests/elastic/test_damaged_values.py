"""A worker whose values aren't finite, or differ from the values of the others, harms no other worker."""

import math
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple
from unittest.mock import patch

import loops
import pytest
import torch
from cases import one_in
from families import FAMILIES, Training, join
from log_lines import warned
from pool import Pool
from ports import free_port

from relaxc.elastic import state_transfer_messages
from relaxc.errors import ExchangeError
from relaxc.worker.state.tensor_entries import entries


def anchors(training: Training) -> list[torch.Tensor]:
    return [e.view for e in entries(training.relaxed._worker.connection) if "anchor" in e.key]


def flip_bit(training: Training) -> None:
    """Change one bit of the anchor, or of the weights if the plan has no anchor."""
    next(iter(anchors(training)), training.model[0].weight.data).view(-1).view(torch.int32)[0] ^= 1 << 12


def spoil(training: Training, fault: str) -> float:
    """Cause a fault, and return the factor of the next loss."""
    weight = training.model[0].weight
    if fault == "weights":
        weight.data[0, 0] = math.nan
    elif fault == "optimizer":
        training.optimizer.state[weight]["exp_avg"][0, 0] = math.nan
    elif fault == "bit":
        flip_bit(training)
    return {"batch": math.nan, "huge": 1e30}.get(fault, 1.0)


class Outcome(NamedTuple):
    rank: int
    weights: list[torch.Tensor]
    common: list[torch.Tensor]
    changes: int
    log: str


def member(number: int, workers: int, port: int, family: str, faults: dict[int, str], scaled: bool = False) -> Any:
    """Rank 0, which would be the donor among equal members, has the `faults`, by iteration."""
    store = torch.distributed.distributed_c10d._get_default_store()
    membership, faults = join(number, workers, port), dict(faults)
    options = {"scaler": torch.amp.GradScaler("cpu", init_scale=1024.0)} if scaled else {}
    training = Training(family, membership, check_every=8, **options)
    relaxed, first_view, is_victim = training.relaxed, membership.view.number, membership.rank == 0

    def is_finite() -> bool:
        return all(v.isfinite().all() for state in training.optimizer.state.values() for v in state.values())

    def goes_on() -> bool:
        """An asynchronous worker may be far ahead, so it trains until the victim has been healed."""
        if relaxed.iterations < 24 or (is_victim and faults):
            return True
        if is_victim and is_finite():
            store.set("healed", "")
        return family == "asynchronous" and not store.check(["healed"])

    with warned() as lines:
        while goes_on():
            t = relaxed.iterations
            fault = faults.pop(min(faults)) if is_victim and faults and min(faults) <= t else ""
            training.step(t, spoil(training, fault))
            assert is_victim or all(w.isfinite().all() for w in loops.weights(training.model))
        common = loops.weights(training.model) if loops.plan(FAMILIES[family]).manifest.keeps_replicas_equal else []
        common += [anchor.clone() for anchor in anchors(training)]
        relaxed.detach()
    assert is_finite()
    assert not scaled or training.scaler.get_scale() == 512 or not is_victim
    changes = membership.view.number - first_view
    return tuple(Outcome(membership.rank, loops.weights(training.model), common, changes, "\n".join(lines)))


def run(pool: Pool, workers: int, *arguments: Any) -> list[Outcome]:
    outcomes = sorted(
        (Outcome(*each) for each in pool.run(member, workers, free_port(), *arguments)), key=lambda o: o.rank
    )
    for outcome in outcomes:
        assert all(weight.isfinite().all() for weight in outcome.weights)
        loops.same(outcome.common, outcomes[0].common)
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_worker_with_nan_is_named_and_healed(pool: Pool, family: str) -> None:
    healed = {7: "optimizer"} | ({} if family == "asynchronous" else {13: "weights"})
    victim, _ = run(pool, 2, family, {2: "batch", 5: "huge"} | healed)
    assert "rank 0 on " in victim.log and "has a gradient that isn't finite" in victim.log
    assert victim.log.count("rank 0 has values that aren't finite, and takes the state of rank 1") == len(healed)


@pytest.mark.parametrize("family", ["compressed", "diloco"])
def test_an_overflow_under_a_scaler_is_no_fault(pool: Pool, family: str) -> None:
    for outcome in run(pool, 2, family, {5: "batch"}, True):
        assert (outcome.changes, outcome.log) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("family", one_in(2, ["delayed", "streaming", "diloco"]))
def test_the_minority_takes_the_state_of_the_majority(pool: Pool, family: str) -> None:
    victim, *others = run(pool, 3, family, {5: "bit"})
    assert "replicas differ after iteration 8: rank 0 takes over the state of the majority" in victim.log
    assert all(outcome.changes == 1 for outcome in others)


def test_a_tie_goes_to_the_lowest_rank(pool: Pool) -> None:
    for outcome in run(pool, 2, "exact", {5: "bit"}):
        assert "rank 1 takes over the state of rank 0" in outcome.log


def receive_a_wrong_bit(number: int, workers: int, port: int) -> tuple[list[torch.Tensor], list[str]]:
    receive_each, damaged = state_transfer_messages.receive_each, []

    def damage_once(*arguments: Any) -> Iterator[torch.Tensor]:
        for message in receive_each(*arguments):
            if not damaged:
                damaged.append(message.bitwise_xor_(1))
            yield message

    training = Training("exact", join(number, workers, port), check_every=0)
    with patch.object(state_transfer_messages, "receive_each", damage_once), warned() as lines:
        while (t := training.relaxed.iterations) < 4:
            training.step(t, spoil(training, "weights") if t == 2 and training.rank == 1 and not damaged else 1.0)
        training.relaxed.detach()
    return loops.weights(training.model), lines


def test_a_state_that_arrives_damaged_is_sent_again(pool: Pool) -> None:
    (first, log), (second, other_log) = pool.run(receive_a_wrong_bit, 2, free_port())
    loops.same(first, second)
    assert "the state that rank 1 has received from rank 0 is damaged" in log + other_log


def without_scaler(number: int, workers: int, port: int) -> None:
    training = Training("exact", join(number, workers, port))
    with warned("scaler=scaler"), torch.autocast("cpu", dtype=torch.float16):
        training.step(0)
    training.relaxed.detach()


def test_a_member_warns_of_overflows_that_no_scaler_would_see(pool: Pool) -> None:
    pool.run(without_scaler, 1, free_port())


def always_nan(number: int, workers: int, port: int) -> str:
    training = Training("exact", membership := join(number, 1, port))
    try:
        for t in range(200):
            training.step(t, math.nan)
    except ExchangeError as error:
        return f"{t}: {error}"
    finally:
        membership.close()
    return ""


def test_a_worker_that_has_no_finite_gradient_any_more_ends(pool: Pool) -> None:
    (message,) = pool.run(always_nan, 1, free_port())
    assert message.startswith("100: ") and "RX0701" in message


def with_overflowing_mean(number: int, workers: int, port: int) -> tuple[int, list[str]]:
    """The gradient is finite, but too large for the codec."""
    membership, model = join(number, workers, port), torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    relaxed = loops.plan("fp16").attach(model, optimizer, membership=membership)

    def train() -> None:
        for _ in range(300):
            optimizer.zero_grad()
            model(torch.tensor([1e6])).backward()
            optimizer.step()

    with closing(membership), warned() as lines:
        loops.refused("RX0701", train)
    return relaxed.iterations, lines


@pytest.mark.slow
def test_a_run_whose_mean_is_never_finite_ends(pool: Pool) -> None:
    for iterations, lines in pool.run(with_overflowing_mean, 2, free_port()):
        assert iterations == 200 and "NaN or Inf in the mean gradient" in lines[0]


# --- without elastic training


def fixed_worker(rank: int, _workers: int, family: str, fault: str) -> str:
    """With a damaged optimizer the loop has a GradScaler, so gradients that are NaN stay on their worker."""
    options: dict[str, Any] = {"bit": {"check_every": 8}, "optimizer": {"scaler": torch.amp.GradScaler("cpu")}}
    training = Training(family, **options.get(fault, {}))
    try:
        for t in range(40):
            training.step(t, spoil(training, fault) if (rank, t) == (1, 5) else 1.0)
    except ExchangeError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("family", one_in(2, ["diloco", "streaming", "gossip"]))
def test_dropped_rounds_raise_an_error_that_names_the_worker(pool: Pool, family: str) -> None:
    healthy, sick = pool.run(fixed_worker, 2, family, "optimizer")
    assert "RX0701" in healthy and "aren't finite on rank 1" in healthy
    assert "RX0701: the weights of rank 1 were not finite in 3 rounds" in sick


def test_a_nan_that_the_loop_applies_ends_all_workers(pool: Pool) -> None:
    assert all("RX0701" in message for message in pool.run(fixed_worker, 2, "diloco", "batch"))


@pytest.mark.parametrize("family", ["diloco", "streaming"])
def test_an_anchor_that_differs_is_an_error(pool: Pool, family: str) -> None:
    for message in pool.run(fixed_worker, 3, family, "bit"):
        assert "RX0605: replicas differ after iteration 8: the algorithm's state for " in message
        assert "of rank 1" in message and "anchor" not in message
