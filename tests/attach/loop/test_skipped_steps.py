"""All workers skip a step for the NaN of one worker. A worker that skips alone takes part in the step's exchanges."""

import io
from contextlib import suppress
from unittest.mock import Mock, patch

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES
from log_lines import warned
from pool import Pool
from pretended_hosts import on_host
from same_members import same_members

from relaxc.comm import deadlock
from relaxc.errors import ExchangeError

STEPS = 8
BAD_STEPS = (3, 4, 7)
"""Two steps in a row, of which the first ends a round, and the last step of the run."""

DAMAGED = {(1, 2), (1, 3), (0, 3), (0, 11), (1, 12)}
"""Ranks and their batches with a NaN. With DDP, four steps are skipped."""


def count_real_steps(rank: int, workers: int, spec: str, passes: int = 1, hosts: str = "") -> tuple[int, list[str]]:
    """Return how many batches 30 steps take, and the warnings. After each step the loop makes a collective call."""
    model = loops.mlp()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with on_host(hosts or "abcd"[:workers], rank):
        relaxed = loops.plan(spec).attach(model, optimizer)
    steps = batches = 0
    with warned() as lines:
        while steps < 30:
            for number in range(passes):
                factor = torch.nan if (rank, batches) in DAMAGED and number == 0 else 1
                (loops.loss(model, loops.batch(rank, batches)) * factor).backward()
            batches += 1
            if torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
                optimizer.step()
                steps += 1
                dist.barrier()
            optimizer.zero_grad()
    relaxed.detach()
    assert all(weight.isfinite().all() for weight in loops.weights(model))
    return batches, lines


def test_all_workers_skip_as_many_steps_as_with_ddp_and_the_log_names_the_cause(pool: Pool) -> None:
    (first, log), (second, other_log) = pool.run(count_real_steps, 2, "late_updates")
    assert first == second == 34
    assert "step 3: the gradients of rank 1 weren't finite, so it has used zeros instead" in other_log
    assert any("2 steps. With DDP they would have got them in step 3, in which" in line for line in log)


SKIPPING = [spec for family, spec in FAMILIES.items() if family not in ("asynchronous", "delayed")]
"""An asynchronous spec shares no skips, and a delayed gradient needs a step after each pass."""
MORE = ["late_signs", "relax updates { every = 4, delay = 2 }", "dpsgd", "osgp", "demo"]


@pytest.mark.slow
@pytest.mark.parametrize("spec", [*SKIPPING, *MORE])
def test_each_family_skips_as_many_steps_as_ddp(pool: Pool, spec: str) -> None:
    assert [batches for batches, _ in pool.run(count_real_steps, 2, spec)] == [34, 34]


def on_a_ring(rank: int, workers: int) -> tuple[list[int], set[int]]:
    """Return the iterations that the loop skips, and the ranks that get reports from this worker."""
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.01)
    relaxed = loops.without_first_wait(loops.plan("dpsgd").attach(model, optimizer, check_every=0))
    groups, skipped = relaxed._worker.connection.groups, []
    with patch.dict(vars(groups), control=Mock(wraps=groups.control)):
        for iteration in range(28):
            factor = torch.nan if (rank, iteration) in {(1, 2), (3, 2), (4, 5)} else 1
            (loops.loss(model, loops.batch(rank, iteration)) * factor).backward()
            if torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
                optimizer.step()
            else:
                skipped.append(iteration)
            optimizer.zero_grad()
        receivers = {call.args[1] for call in groups.control.send.call_args_list}
    relaxed.detach()
    return skipped, receivers


def test_on_a_ring_the_reports_reach_all_workers_through_their_neighbours(pool: Pool) -> None:
    skipped, receivers = zip(*pool.run(on_a_ring, 5), strict=True)
    assert len(skipped[0]) == 2 and all(each == skipped[0] for each in skipped)
    assert list(receivers) == [{(rank - 1) % 5, (rank + 1) % 5} for rank in range(5)]


def test_a_nan_in_an_earlier_pass_of_the_step_counts(pool: Pool) -> None:
    assert [batches for batches, _ in pool.run(count_real_steps, 2, "late_updates", 2)] == [34, 34]


@pytest.mark.slow
def test_the_processes_of_all_hosts_skip_together(pool: Pool) -> None:
    assert [batches for batches, _ in pool.run(count_real_steps, 3, "late_updates", 1, "aab")] == [34] * 3


def without_a_test_of_the_gradients(rank: int, _workers: int, remedy: str) -> bool:
    """Rank 1 has a NaN in iteration 2. Return whether all losses of the last iterations are finite."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer)
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    losses = []
    for t in range(32):
        loss = loops.loss(model, loops.batch(rank, t)) * (torch.nan if (rank, t) == (1, 2) else 1)
        loss.backward()
        dist.all_reduce(total := loss.detach().clone())
        losses.append(total)
        if remedy != "skip" or total.isfinite():
            optimizer.step()
        optimizer.zero_grad()
        if remedy == "load" and t > 2 and not total.isfinite():
            file.seek(0)
            model.load_state_dict(torch.load(file))
    relaxed.detach()
    return bool(torch.stack(losses[16:]).isfinite().all())


@pytest.mark.parametrize(("remedy", "survives"), [("none", False), ("skip", True), ("load", True)])
def test_a_loop_that_tests_only_its_mean_loss_fares_as_with_ddp(pool: Pool, remedy: str, survives: bool) -> None:
    assert pool.run(without_a_test_of_the_gradients, 2, remedy) == [survives] * 2


def train(rank: int, spec: str, zero_grad: str, skips: bool) -> list[torch.Tensor]:
    """Rank 1 skips the bad steps, or else makes them without gradients, which doesn't change the weights either."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(STEPS):
        is_bad = rank == 1 and t in BAD_STEPS
        loss = loops.loss(model, loops.batch(rank, t))
        if zero_grad == "before backward":
            optimizer.zero_grad()
        (loss * (torch.nan if is_bad and skips else 1)).backward()
        if is_bad and not skips:
            optimizer.zero_grad()
        if not (is_bad and skips):
            optimizer.step()
        if zero_grad != "before backward" or t == STEPS - 1:
            optimizer.zero_grad(set_to_none=zero_grad != "in place")
    relaxed.detach()
    assert relaxed.iterations == STEPS
    return loops.weights(model)


def compare(rank: int, _workers: int, spec: str, zero_grad: str) -> None:
    skipped = train(rank, spec, zero_grad, skips=True)
    assert all(weight.isfinite().all() for weight in skipped)
    if zero_grad != "before backward" and spec != FAMILIES["asynchronous"]:  # else results arrive at other moments
        assert all(map(torch.equal, skipped, train(rank, spec, zero_grad, skips=False), strict=True))


@pytest.mark.parametrize("zero_grad", ["to None", "in place", "before backward"])
@pytest.mark.parametrize(
    "family",
    ["local", *(pytest.param(f, marks=pytest.mark.slow) for f in ("diloco", "streaming", "gossip", "asynchronous"))],
)
def test_one_worker_skips_steps(pool: Pool, family: str, zero_grad: str) -> None:
    pool.run(compare, 2, FAMILIES[family], zero_grad)


def passes_that_are_no_steps(rank: int, _workers: int) -> int:
    model, other = loops.mlp(), torch.optim.SGD(loops.mlp().parameters(), lr=0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer)
    with relaxed.no_sync():
        loops.backward(model, rank, 0)
    optimizer.zero_grad()
    loops.backward(model, rank, 1)  # as the pass of a GAN's generator
    other.step()
    optimizer.zero_grad()
    for factor in (0, 1, 1):  # an accumulation whose first gradients are zero
        (factor * loops.loss(model, loops.batch(rank, 2))).backward()
    optimizer.step()
    relaxed.detach()
    return relaxed.iterations


def test_other_passes_without_a_step_are_no_iterations(pool: Pool) -> None:
    assert pool.run(passes_that_are_no_steps, 2) == [1, 1]


def skip_as_member(rank: int, workers: int) -> int:
    with same_members(workers) as membership:
        model = loops.mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer, membership=membership)
        for t in range(STEPS):
            loops.backward(model, rank, t)
            if not (rank == 1 and t in BAD_STEPS):
                optimizer.step()
            optimizer.zero_grad()
        relaxed.detach()
    return relaxed.iterations


def test_a_member_skips_steps(pool: Pool) -> None:
    assert pool.run(skip_as_member, 2) == [STEPS, STEPS]


def skip_before_a_call(rank: int, _workers: int, spec: str, counts_skips: bool) -> str:
    """Rank 1 skips the iterations 2 and 3. The loop makes a collective call when it has counted four steps."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(spec).attach(model, optimizer)
    message = ""
    with patch.object(deadlock, "STALL", 0.1):
        try:
            for t in range(4 if counts_skips else 4 + 2 * rank):
                loops.backward(model, rank, t)
                if not (rank == 1 and t in (2, 3)):
                    optimizer.step()
                optimizer.zero_grad()
        except ExchangeError as error:
            message = str(error)
        dist.barrier()
    with suppress(ExchangeError):
        relaxed.detach()
    return message


@pytest.mark.parametrize(
    ("spec", "counts_skips", "waiting"), [("late_updates", False, 1), (FAMILIES["local"], True, 0)]
)
def test_a_deadlock_with_a_call_of_the_script_names_the_skipped_step(
    pool: Pool, spec: str, counts_skips: bool, waiting: int
) -> None:
    """Either the skipping rank runs ahead, or it makes the call before its part of a round."""
    messages = pool.run(skip_before_a_call, 2, spec, counts_skips)
    assert f"rank 1 has skipped step 4. Now rank {waiting} waits" in messages[waiting]
    assert "count a skipped step like any other step" in messages[waiting]


def end_after_real_steps(rank: int, _workers: int) -> str:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan("late_updates").attach(model, optimizer)
    try:
        for t in range(STEPS + 2 * rank):
            loops.backward(model, rank, t)
            if not (rank == 1 and t in (2, 3)):
                optimizer.step()
            optimizer.zero_grad()
        relaxed.detach()
    except ExchangeError as error:
        return str(error)
    return ""


@pytest.mark.slow
def test_a_loop_that_a_skip_has_made_longer_names_the_skipped_step(pool: Pool) -> None:
    assert "rank 1 has skipped step 4" in pool.run(end_after_real_steps, 2)[1]
