"""Reports of a plan: bytes, profiler ranges and drift. Global state of the process is left alone."""

import contextlib
import io
import random

import loops
import numpy as np
import pytest
import torch
from pool import Pool
from waiting import until, while_waiting

import relaxc

SPECS = [loops.EXACT, loops.CODED, loops.LATE, loops.EVERYTHING, "relax gradients { compress = 1bit }"]


def bytes_sent(rank: int, workers: int, spec: str) -> None:
    model = loops.mlp(width=301)
    relaxed = loops.attach(spec, model)
    for t in range(5):
        model.zero_grad()
        loops.backward(model, rank, t)
        loops.idle_step(relaxed)
    relaxed.detach()
    stats = relaxed.stats()
    assert all(isinstance(v, (int, float)) for name, v in stats.items() if name != "transport")
    assert stats["iterations"] == 5 and stats["bytes_sent"] - stats["control_bytes"] == stats["predicted_bytes"]
    if "delay" not in spec:  # A delayed mean belongs to a program.
        assert stats["exchanges"] == 5 and stats["predicted_bytes"] == 5 * stats["predicted_bytes_per_iteration"]
    assert stats["exchange_seconds"] >= 0 and stats["exposed_seconds"] >= 0
    if workers > 1 and spec == loops.CODED:
        whole = sum(p.numel() * 4 for p in model.parameters())
        assert stats["predicted_bytes_per_iteration"] < 0.35 * 2 * (workers - 1) / workers * whole, "not compressed"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("spec", SPECS)
def test_bytes_are_those_that_the_plan_predicts(pool: Pool, spec: str, workers: int) -> None:
    pool.run(bytes_sent, workers, spec)


def ranges(rank: int, workers: int) -> None:
    model = loops.mlp()
    relaxed = loops.attach(loops.CODED, model)
    loops.backward(model, rank, 0)
    loops.idle_step(relaxed)
    store = torch.distributed.distributed_c10d._get_default_store()
    if rank == 0:
        while_waiting(relaxed, lambda: store.set("rank 0 waits", ""))
    else:
        until(lambda: store.check(["rank 0 waits"]))
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        loops.backward(model, rank, 1)
    names = {event.key for event in profile.key_averages()}
    assert {f"relaxc::{what}/bucket0" for what in ("encode", "reduce", "decode", "send", "receive")} <= names, names
    assert "relaxc::wait" in names or rank != 0
    relaxed.detach()


def test_ranges_for_the_profiler(pool: Pool) -> None:
    pool.run(ranges, 2)


def generators() -> tuple[object, ...]:
    numpys = np.random.get_state(legacy=False)  # noqa: NPY002 - the global one
    return random.getstate(), str(numpys), torch.get_rng_state().tolist()


def left_alone(rank: int, workers: int) -> None:
    """Compare the global random generators, torch's settings and both standard streams before and after."""
    import relaxc

    spec = "relax gradients { compress = minmax(4, rounding = stochastic), feedback = both }"
    relaxc.compile(spec)  # the first build prints a message
    random.seed(1)
    np.random.seed(2)  # noqa: NPY002 - the user's generator is the global one
    torch.manual_seed(3)
    model = loops.mlp()
    before = generators(), torch.get_num_threads(), torch.is_grad_enabled(), torch.get_default_dtype()
    streams = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(streams[0]), contextlib.redirect_stderr(streams[1]):
        optimizer = loops.sgd(model)
        relaxed = relaxc.compile(spec).attach(model, optimizer, check_every=1)
        data = [loops.batch(rank, t) for t in range(5)]
        for x, y in data:
            optimizer.zero_grad()
            loops.loss(model, (x, y)).backward()
            optimizer.step()
        relaxed.state_dict()
        relaxed.detach()
    assert (generators(), torch.get_num_threads(), torch.is_grad_enabled(), torch.get_default_dtype()) == before
    assert not streams[0].getvalue()
    assert [line.startswith("relaxc: attached") for line in streams[1].getvalue().splitlines()] == [True] * (rank == 0)


def test_random_generators_and_streams_are_left_alone(pool: Pool) -> None:
    pool.run(left_alone, 2)


def drift(rank: int, workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(loops.CODED).attach(model, optimizer, check_every=2)
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    if rank == 1:
        with torch.no_grad():
            model[2].bias[3] += 1e-7
            model[4].weight[0, 0] += 1
    loops.step(model, optimizer, rank, 4)
    sentence = loops.refused("RX0605", lambda: loops.step(model, optimizer, rank, 5))
    assert "parameter 2.bias of rank 1" in sentence and "after iteration 6" in sentence
    relaxed.detach()


def test_drift_names_the_first_parameter(pool: Pool) -> None:
    pool.run(drift, 3)


def kernels_counted(rank: int, workers: int, spec: str) -> None:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    before = relaxed.stats()["kernel_seconds"]
    loops.backward(model, rank, 0)
    optimizer.step()
    assert relaxed.stats()["kernel_seconds"] > before
    relaxed.detach()


@pytest.mark.parametrize("spec", ["choco", "bytegrad", "dpsgd"])
def test_time_in_kernels_is_counted_on_all_threads(pool: Pool, spec: str) -> None:
    pool.run(kernels_counted, 2, spec)


def count_iterations(rank: int, workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed, due = loops.plan(loops.EXACT).attach(model, optimizer), []
    for iteration in range(4):
        loops.step(model, optimizer, rank, iteration)
        due.append(relaxed.every(2))
    assert (relaxed.iterations, due) == (4, [False, True, False, True])
    relaxed.detach()


def test_iterations_are_counted_without_a_membership(pool: Pool) -> None:
    pool.run(count_iterations, 1)
