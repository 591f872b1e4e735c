"""Which transport attach takes, and what each transport does while no worker fails."""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from logging.handlers import BufferingHandler
from typing import Any
from unittest.mock import patch

import gpu
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import backward, model_of, plan_of
from pool import Pool
from pretended_hosts import on_host
from waiting import drain, until

from relaxc.comm import transport as nccl
from relaxc.errors import ExchangeError

SHAPES = {"a": (9, 37), "b": (1,), "c": (130,)}
COMPRESSED = "relax gradients { compress = 8bit }"
DELAYED = "relax gradients { compress = 8bit, delay = 1, compensate = none }"
FAMILIES = {
    "exact": "relax gradients",
    "compressed": COMPRESSED,
    "delayed": DELAYED,
    "local steps": "relax weights { every = 2 }",
    "DiLoCo": "relax updates { every = 2, delay = 1 }",
    "gossip": "relax weights { topology = random_pairs }",
    "two groups": "relax weights for ndim < 2 { topology = ring }\n" + COMPRESSED,
}


def attach(spec: str, device: torch.device | str, **options: Any) -> tuple[Any, torch.optim.Optimizer, Any]:
    model = model_of(SHAPES).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    return model, optimizer, plan_of(spec, SHAPES).attach(model, optimizer, **options)


def step(model: Any, optimizer: torch.optim.Optimizer, iteration: int) -> None:
    optimizer.zero_grad()
    backward(model, dist.get_rank(), iteration)
    optimizer.step()


@contextmanager
def log_lines() -> Iterator[list[logging.LogRecord]]:
    logger = logging.getLogger("relaxc")
    handler, level = BufferingHandler(1000), logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def chosen(rank: int, _workers: int, backend: str, spec: str, of_last_rank: dict[str, Any]) -> tuple[str, str, int]:
    """Return the transport of the stats, the line of the log, and NCCL's launches in two steps."""
    device, options = gpu.use_nccl(backend), dict(of_last_rank) if rank == 1 else {}
    with ExitStack() as stack:
        round_trip = 0.02 if options.pop("far", False) else 0.0001  # seconds for each answer of the store
        stack.enter_context(patch("timeit.Timer.timeit", return_value=round_trip))
        lines = stack.enter_context(log_lines())
        model, optimizer, relaxed = attach(spec, device, **options)
    with gpu.counting() as counts:
        for iteration in range(2):
            step(model, optimizer, iteration)
        relaxed.detach()
    return relaxed.stats()["transport"], "".join(line.getMessage() for line in lines), counts.nccl_launches


@pytest.mark.parametrize(
    ("backend", "spec", "of_last_rank", "said"),
    [
        ("nccl", COMPRESSED, {}, "NCCL, since the process group has it and the link has a low latency"),
        ("cpu:gloo,cuda:nccl", COMPRESSED, {}, "NCCL, since the process group has it"),
        ("gloo", COMPRESSED, {}, "Gloo, since the process group has no NCCL"),
        ("gloo", COMPRESSED, {"transport": "nccl"}, 'NCCL, since attach got transport="nccl"'),
        ("nccl", COMPRESSED, {"transport": "gloo"}, 'Gloo, since attach got transport="gloo" on rank 1'),
        ("nccl", COMPRESSED, {"far": True}, "Gloo, since the link has a latency of 10 ms on rank 1"),
        ("nccl", COMPRESSED, {"offload": True}, "Gloo, since the plan is offloaded to the CPU on rank 1"),
        ("nccl", "swarm", {}, "Gloo, since the plan has asynchronous exchanges"),
    ],
    ids=["nccl", "both backends", "gloo", "asked for nccl", "asked for gloo", "long link", "offload", "swarm"],
)
def test_all_workers_take_the_transport_that_the_log_names(
    pool: Pool, backend: str, spec: str, of_last_rank: dict[str, Any], said: str
) -> None:
    results = pool.run(chosen, 2, backend, spec, of_last_rank)
    assert f" on 2 workers over {said}" in results[0][1]
    for transport, _, nccl_launches in results:
        assert transport == said[:4].lower()
        assert not gpu.IS_MOCK or (nccl_launches > 0) == (transport == "nccl")


HIDING = {
    "delayed": DELAYED,
    "delayed and exact": "relax gradients { delay = 1, compensate = none }",
    "DiLoCo": FAMILIES["DiLoCo"],
    "late updates": "late_updates",
    "gossip": "relax weights { topology = ring, delay = 1 }",
    "asynchronous": "swarm",
}
"""Specs whose messages travel during the next step."""


def synchronize_before_the_peer_sends(rank: int, _workers: int, spec: str) -> None:
    """Host b begins each step only after both processes of host a have returned from synchronize() in this step."""
    device = gpu.use_nccl()
    store = dist.distributed_c10d._get_default_store()
    with on_host("aab", rank), log_lines() as lines:
        model, optimizer, relaxed = attach(spec, device)
    for iteration in range(4):  # NCCL would connect two peers in their first exchange, and wait there.
        step(model, optimizer, iteration)
    with gpu.counting() as counts:
        for iteration in range(4, 8):
            if rank == 2:
                until(lambda: store.check([f"synchronized/{iteration}/{r}" for r in (0, 1)]))  # noqa: B023
            step(model, optimizer, iteration)
            torch.cuda.synchronize()
            store.set(f"synchronized/{iteration}/{rank}", "")
    relaxed.detach()
    if spec != "swarm":  # Its processes don't act as one worker.
        assert rank > 0 or "over Gloo, since torch.cuda.synchronize() would wait" in lines[0].getMessage()
        assert rank > 0 or "; the GPUs of a host communicate over NCCL" in lines[0].getMessage()
        assert not gpu.IS_MOCK or (counts.nccl_launches > 0) == (rank < 2), "the mean within a host keeps NCCL"


@pytest.mark.parametrize("family", HIDING)
def test_synchronize_does_not_wait_for_an_exchange_that_the_plan_hides(pool: Pool, family: str) -> None:
    pool.run(synchronize_before_the_peer_sends, 3, HIDING[family])


def transport_on(rank: int, _workers: int, hosts: str, spec: str) -> str:
    device = gpu.use_nccl()
    with on_host(hosts, rank), patch("timeit.Timer.timeit", return_value=0.0001):
        _, _, relaxed = attach(spec, device)
    relaxed.detach()
    return relaxed.stats()["transport"]


@pytest.mark.parametrize(
    ("hosts", "family"),
    [("ab", "exact"), ("ab", "compressed"), ("ab", "local steps"), ("ab", "gossip"), ("aa", "delayed")],
)
def test_nccl_stays_without_a_delay_and_within_a_host(pool: Pool, hosts: str, family: str) -> None:
    assert pool.run(transport_on, 2, hosts, FAMILIES[family]) == ["nccl"] * 2


def refused(_rank: int, _workers: int) -> None:
    with pytest.raises(ExchangeError, match=r"RX0625.*since the plan has asynchronous exchanges"):
        attach("swarm", gpu.use_nccl(), transport="nccl")


def test_nccl_is_refused_where_it_is_unsafe(pool: Pool) -> None:
    pool.run(refused, 2)


def among_own_collectives(rank: int, _workers: int, spec: str) -> list[bytes]:
    """Return the weights over both transports. The loop all-reduces in backward(), as SyncBatchNorm does, and after
    the step. Rank 1 pauses before each call, so an exchange thread that launched on its own would overtake it there."""
    device, weights = gpu.use_nccl(), []

    def all_reduce(_gradient: torch.Tensor | None = None) -> None:
        time.sleep(0.03 * rank)
        dist.all_reduce(one)

    one = torch.zeros(1, device=device)
    for transport in ("nccl", "gloo"):
        model, optimizer, relaxed = attach(spec, device, transport=transport)
        for parameter in model.values():
            parameter.register_hook(all_reduce)
        for iteration in range(4):
            step(model, optimizer, iteration)
            all_reduce()
        relaxed.detach()
        assert relaxed.stats()["transport"] == transport
        weights.append(b"".join(p.detach().cpu().numpy().tobytes() for p in model.values()))
    return weights


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize("family", FAMILIES)
def test_nccl_launches_in_one_order_with_the_collectives_of_the_loop(pool: Pool, family: str) -> None:
    """The mock NCCL reports launches whose order differs between ranks. A sum of two values has the same bits in any
    order."""
    for over_nccl, over_gloo in pool.run(among_own_collectives, 2, FAMILIES[family]):
        assert over_nccl == over_gloo


def launches_after_backward(rank: int, _workers: int) -> int:
    """The other host pauses before each pass, so its flags of used parameters arrive late."""
    spec, launches = "relax gradients for ndim < 2 { delay = 1, compensate = none }\n" + DELAYED, 0
    with on_host("aab", rank):
        model, optimizer, relaxed = attach(spec, gpu.use_nccl(), transport="nccl")
    for iteration in range(3):
        dist.barrier()
        time.sleep(0.3 * (rank == 2))
        step(model, optimizer, iteration)
        with gpu.counting() as counts:
            drain(relaxed._worker.connection)
        launches += counts.nccl_launches
    relaxed.detach()
    return launches


def test_a_direct_sum_of_hosts_is_launched_before_the_loop_goes_on(pool: Pool) -> None:
    assert pool.run(launches_after_backward, 3) == [0] * 3


def life_of_the_groups(rank: int, _workers: int) -> tuple[gpu.Counts, list[str]]:
    """Return the counts from attach to detach, and the mode of torch's error handling for each group."""
    device, modes, make = gpu.use_device(1 - rank), [], nccl._make_group  # not the GPU that torch would guess
    variable = "TORCH_NCCL_ASYNC_ERROR_HANDLING"

    def watched(*arguments: Any) -> Any:
        modes.append(os.environ[variable])
        return make(*arguments)

    with patch.dict(os.environ, {variable: "1"}), gpu.counting() as counts:  # torchrun sets 1, which ends the process
        with patch.object(nccl, "_make_group", watched):
            model, optimizer, relaxed = attach(FAMILIES["two groups"], device, transport="nccl")
        assert os.environ[variable] == "1"
        step(model, optimizer, 0)
        relaxed.detach()
    return counts, modes


@gpu.only_mock_gpu
def test_the_groups_of_nccl_never_end_the_process_and_are_shut_down(pool: Pool) -> None:
    for counts, modes in pool.run(life_of_the_groups, 2):
        assert (counts.nccl_created, counts.nccl_destroyed, counts.nccl_aborted) == (2, 2, 0)
        assert modes == ["2", "2"]


def one_exchange(rank: int, _workers: int, spec: str) -> gpu.Counts:
    """Return the counts of the third step. The gradients stay where they are, and the loop itself copies nothing."""
    model, optimizer, relaxed = attach(spec, gpu.use_device(rank), transport="gloo")
    for _ in range(3):
        with gpu.counting() as counts:
            optimizer.zero_grad(set_to_none=False)
            torch.stack([p.sum() for p in model.values()]).sum().backward()
            optimizer.step()
    relaxed.detach()
    return counts


@gpu.only_mock_gpu
def test_the_path_through_the_host_copies_once_and_waits_once_for_a_phase(pool: Pool) -> None:
    """The one piece has two phases that send and two phases that receive. The arguments of its three kernels are on
    the device already."""
    for counts in pool.run(one_exchange, 3, COMPRESSED):
        assert (counts.copies_to_host, counts.host_waits, counts.copies_to_device, counts.launches) == (2, 2, 2, 3)
