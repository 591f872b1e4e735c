"""If Gloo can't connect beside NCCL, a plan that only compresses gradients runs over NCCL alone."""

import math
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from log_lines import logged
from pool import Pool
from pretended_hosts import on_host
from simulated_link import simulated_link
from waiting import HANG

import relaxc
from relaxc.comm import group_addresses, process_groups, store_group
from relaxc.errors import ExchangeError

COMPRESSED = gpu.FAMILIES["compressed"]


@contextmanager
def broken_gloo(how: str) -> Iterator[None]:
    """Break the new Gloo groups of the last rank. The other ranks can make theirs."""
    may_end = threading.Event()

    def hang(_group: dist.ProcessGroup) -> None:
        may_end.wait(HANG)

    with ExitStack() as stack:
        stack.callback(may_end.set)
        if dist.get_rank() == dist.get_world_size() - 1 and how == "no interface":
            stack.enter_context(patch.dict(os.environ, GLOO_SOCKET_IFNAME="absent0"))
        elif dist.get_rank() == dist.get_world_size() - 1 and how == "firewall":
            stack.enter_context(patch.object(group_addresses, "_open_connections", hang))
            stack.enter_context(
                patch.multiple(process_groups, OPTIONAL_GLOO_SECONDS=0.1, OPTIONAL_GLOO_SECONDS_PER_WORKER=0)
            )
        yield


def train(rank: int, device: torch.device) -> tuple[list[torch.Tensor], Any]:
    """Use each kind of control message: the weights differ at first, and the run has checksums and a consensus."""
    model = loops.mlp().to(device)
    with torch.no_grad():
        next(model.parameters()).add_(rank)
    optimizer = loops.sgd(model)
    relaxed = loops.plan(COMPRESSED).attach(model, optimizer, check_every=2, transport="nccl")
    for step in range(5):
        optimizer.zero_grad()
        loops.loss(model, [part.to(device) for part in loops.batch(rank, step)]).backward()
        optimizer.step()
    with relaxed.consensus():
        weights = [weight.detach().cpu() for weight in model.parameters()]
    groups = relaxed._worker.connection.groups
    relaxed.detach()
    return weights, groups


def with_named_spec(rank: int, _workers: int, hosts: str, how: str) -> list[str]:
    device = gpu.use_nccl()
    with on_host(hosts, rank), logged() as lines:
        wanted, _ = train(rank, device)
        with broken_gloo(how), patch.object(store_group, "PART_BYTES", 1000):
            found, groups = train(rank, device)
    loops.same(found, wanted)
    assert groups.detector.heartbeat_timeout == math.inf, "a liveness socket that can't be reached would end the run"
    return lines


@pytest.mark.parametrize(("hosts", "how"), [("ab", "firewall"), ("aabb", "no interface")])
def test_a_named_spec_has_the_same_bits_without_gloo(pool: Pool, hosts: str, how: str) -> None:
    lines = pool.run(with_named_spec, len(hosts), hosts, how)[0]
    assert sum("over NCCL, since Gloo can't connect the workers" in line for line in lines) == 1, lines


def in_automatic_mode(rank: int, _workers: int) -> list[torch.Tensor]:
    device = gpu.use_nccl()
    with broken_gloo("no interface"), simulated_link("ab", 1.0) as link:
        model = relaxc.DistributedDataParallel(loops.mlp().to(device), device_ids=[device.index])
        optimizer = loops.sgd(model)
        for _ in range(24):
            optimizer.zero_grad()
            loops.loss(model, [part.to(device) for part in loops.batch(rank, 0)]).backward()
            optimizer.step()
        assert (link.plan, model.relaxed.stats()["transport"]) == ("four_bits", "nccl"), link.lines
        model.detach()
    return [weight.detach().cpu() for weight in model.parameters()]


def test_the_autotuner_switches_without_gloo(pool: Pool) -> None:
    loops.same(*pool.run(in_automatic_mode, 2))


def refused(rank: int, _workers: int, on_gpu: bool) -> None:
    device = gpu.use_nccl("cpu:gloo,cuda:nccl")
    model = loops.mlp().to(device if on_gpu else "cpu")
    options = {"transport": "gloo"} if on_gpu and rank == 0 else {}
    with broken_gloo("firewall"), pytest.raises(ExchangeError, match="RX0602"):
        loops.plan(COMPRESSED).attach(model, loops.sgd(model), **options)


@pytest.mark.parametrize("on_gpu", [True, False], ids=["one worker asks for Gloo", "the model is on the CPU"])
def test_all_workers_raise_an_error_if_one_needs_gloo(pool: Pool, on_gpu: bool) -> None:
    pool.run(refused, 2, on_gpu)
