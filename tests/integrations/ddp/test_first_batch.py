"""The wrapper traces the first batch, and the buckets follow the FX graph. torch.compile overlaps as under DDP."""

import copy
import os
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from cases import some_of
from families import FAMILIES
from log_lines import logged
from pool import Pool
from same_members import end_view, same_members
from torch import nn
from trace_orders import without_trace
from waiting import until

import relaxc
from relaxc.plan.manifest import ModelTrace

WIDTH = 512
"""A layer fills the first bucket."""
FX, REGISTRATION = "the buckets follow the FX graph", "the buckets follow the order of registration, since "


class Shuffled(nn.Module):
    """Calls its layers in the order `order`. The default is the reverse of their order of registration."""

    def __init__(self, order: str = "cba") -> None:
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.c = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3))
        self.order = order

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for name in self.order.replace("?", ""):
            x = getattr(self, name)(x)
        return SimpleNamespace(square=x.square) if "?" in self.order else x  # A trace finds no tensor in this class.


def wrap(model: nn.Module, spec: str = loops.CODED, **arguments: Any) -> tuple[Any, torch.optim.Optimizer]:
    return relaxc.DistributedDataParallel(model, spec=loops.plan(spec), advise=False, **arguments), loops.sgd(model)


def train(model: Any, optimizer: torch.optim.Optimizer, rank: int, steps: range = range(1)) -> None:
    for t in steps:
        optimizer.zero_grad()
        x = torch.randn(2 + rank, WIDTH, generator=torch.Generator().manual_seed(10 * t + rank))
        model(x).square().mean().backward()
        optimizer.step()


def bucket_order(model: Any) -> str:
    return "".join(p.name[0] for b in model.relaxed._worker.scheduled.schedule.buckets for p in b.members)


def sent_within_backward(rank: int, _workers: int, is_traced: bool) -> bool:
    """Whether this worker has sent bytes before the gradient of the layer that the forward pass calls first."""
    with without_trace(not is_traced):
        model, optimizer = wrap(Shuffled(), bucket_cap_mb=1)
        train(model, optimizer, rank)
    before, seen = model.relaxed.stats()["bytes_sent"], []

    def has_sent() -> bool:
        return model.relaxed.stats()["bytes_sent"] > before

    def before_last_gradient(_gradient: torch.Tensor) -> None:
        if is_traced:
            until(has_sent)
        dist.barrier()
        seen.append(has_sent())
        dist.barrier()

    model.module.c.weight.register_hook(before_last_gradient)
    train(model, optimizer, rank)
    model.detach()
    return seen[0]


@pytest.mark.slow
def test_traced_buckets_start_earlier_if_weights_are_registered_out_of_order(pool: Pool) -> None:
    assert pool.run(sent_within_backward, 2, True) == [True, True]
    assert pool.run(sent_within_backward, 2, False) == [False, False]


def without_a_trace(rank: int, _workers: int, spec: str, wraps: bool) -> tuple[str, list[str]]:
    """Train a model whose trace fails, and a model with a trace. Return the order of the first, and its log."""
    with logged() as lines:
        model = Shuffled("bc?a")
        if wraps:
            model, optimizer = wrap(model, spec)
        else:
            model.relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model))
        train(model, optimizer, rank, range(5))
        traced, optimizer = wrap(Shuffled("bca"), spec)
        train(traced, optimizer, rank, range(5))
    order = bucket_order(model)
    assert model.relaxed.stats()["steps"] == 5
    model.relaxed.detach()
    traced.detach()
    loops.same(loops.weights(model), loops.weights(traced))
    return order, [line for line in lines if "step 2" in line]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "wraps"),
    some_of(
        [(spec, wraps) for spec in (loops.CODED, "four_bits", "compress=4bit,delay=1") for wraps in (True, False)],
        (loops.CODED, True),
    ),
)
def test_without_a_trace_the_buckets_take_the_observed_order_with_the_same_bits(
    pool: Pool, spec: str, wraps: bool
) -> None:
    (first, (line,)), (second, _) = pool.run(without_a_trace, 2, spec, wraps)
    assert first == second == "acb" and "the buckets follow the order of the gradients" in line


def with_a_role(rank: int, _workers: int, family: str, order: str) -> str:
    """Train the norm `n` with the spec of a family, and the matrices with the same spec or with `relax gradients`."""
    statement = FAMILIES[family.removeprefix("partly ")]
    words, brace, clauses = statement.partition("{")
    spec = f"{words} for norm {brace}{clauses}\n{loops.EXACT if family.startswith('partly') else statement}"
    layers = Shuffled(order)
    layers.n = nn.LayerNorm(WIDTH)
    model, optimizer = wrap(layers, spec)
    train(model, optimizer, rank, range(5))
    buckets = model.relaxed._worker.scheduled.schedule.buckets
    assert {p.name for bucket in buckets if bucket.body == 0 for p in bucket.members} == {"n.weight", "n.bias"}
    assert model.relaxed.stats()["steps"] == 5 and all(weight.isfinite().all() for weight in model.parameters())
    found = bucket_order(model).replace("n", "")
    model.detach()
    return found


ORDERS = {
    **dict.fromkeys(("exact", "compressed", "delayed", "partly local"), ("acb", "acb")),
    **dict.fromkeys(("local", "diloco", "gossip", "asynchronous"), ("bca", "abc")),
}
"""The order of the buckets with and without a trace. Buckets of weights follow the traced forward pass, or else
keep their first order."""


@pytest.mark.parametrize("family", some_of(ORDERS, "partly local"))
def test_each_family_has_its_roles_and_its_order_with_and_without_a_trace(pool: Pool, family: str) -> None:
    for calls, order in zip(("nbca", "nbc?a"), ORDERS[family], strict=True):
        assert pool.run(with_a_role, 2, family, calls) == [order] * 2


def on_two_hosts(rank: int, workers: int) -> str:
    with patch.dict(os.environ, RELAXC_HOST=f"host{rank // 2}"):
        return without_a_trace(rank, workers, loops.CODED, True)[0]


@pytest.mark.slow
def test_hosts_that_are_one_worker_take_the_observed_order_with_the_same_bits(pool: Pool) -> None:
    assert pool.run(on_two_hosts, 4) == ["acb"] * 4


def with_other_orders(rank: int, _workers: int) -> str:
    model = Shuffled(("bca", "cab")[rank])
    model.register_buffer("own", torch.zeros(1))
    model.relaxed = loops.plan(loops.CODED).attach(model, optimizer := loops.sgd(model))
    model.own += rank + 1
    train(model, optimizer, rank, range(3))
    with model.relaxed.consensus():
        assert model.own.item() == 1.5
    order = bucket_order(model)
    model.relaxed.detach()
    return order


def test_all_workers_take_the_observed_order_of_rank_0(pool: Pool) -> None:
    assert pool.run(with_other_orders, 2) == ["acb", "acb"]


def with_orders(rank: int, _workers: int, orders: tuple[str, str]) -> tuple[str, list[str]]:
    with logged() as lines:
        model, optimizer = wrap(Shuffled(orders[rank]))
        train(model, optimizer, rank)
    order = bucket_order(model)
    model.detach()
    return order, [line for line in lines if "buckets follow" in line]


@pytest.mark.parametrize(
    ("orders", "buckets", "said"),
    [
        (("bca", "bca"), "acb", FX),
        (("bca", "cba"), "acb", FX),
        (("bca", "bc?a"), "acb", FX),
        (("bc?a", "bca"), "cba", REGISTRATION + "the forward pass returns no tensor"),
    ],
)
def test_all_workers_take_one_order_and_the_log_says_which(
    pool: Pool, orders: tuple[str, str], buckets: str, said: str
) -> None:
    (first, (line,)), (second, no_lines) = pool.run(with_orders, 2, orders)
    assert first == second == buckets and said in line and not no_lines


def other_ways_to_attach(rank: int, _workers: int) -> None:
    x = torch.ones(2, WIDTH)
    with logged() as lines:
        model, optimizer = wrap(Shuffled())
        assert bucket_order(model) == "cba"
        train(model, optimizer, rank)
        assert bucket_order(model) == "abc" and (rank or FX in lines[-1])
        model.detach()
        model, optimizer = wrap(Shuffled(), sample=x)
        assert bucket_order(model) == "abc"
        model.detach()
        (model, optimizer), calls = wrap(Shuffled()), []
        optimizer.step(lambda: (calls.append(1), model(x).sum().backward()))
        assert bucket_order(model) == "abc" and len(calls) == 1
        model.module.order = "bca"
        train(model, loops.sgd(model), rank)
        assert bucket_order(model) == "abc", "a new optimizer needs no new trace"
        model.detach()


@pytest.mark.slow
def test_an_early_attach_and_a_closure_get_a_trace(pool: Pool) -> None:
    pool.run(other_ways_to_attach, 2)


def resumed(rank: int, _workers: int, spec: str) -> None:
    """The last layer is registered last, so that it has the role `output` with and without a trace."""
    whole, optimizer = wrap(Shuffled("bac"), spec, sample=ModelTrace(is_observed=True))  # keeps its first order
    train(whole, optimizer, rank, range(3))
    saved = copy.deepcopy((whole.module.state_dict(), whole.relaxed.state_dict(), optimizer.state_dict()))
    train(whole, optimizer, rank, range(3, 6))
    model, optimizer = wrap(Shuffled("bac"), spec, sample=torch.ones(1, WIDTH))
    model.attach()
    model.module.load_state_dict(saved[0])
    model.relaxed.load_state_dict(saved[1])
    optimizer.load_state_dict(saved[2])
    train(model, optimizer, rank, range(3, 6))
    buckets = [[b.parameters for b in m.relaxed._worker.scheduled.schedule.buckets] for m in (whole, model)]
    assert buckets[0] != buckets[1]
    whole.detach()
    model.detach()
    loops.same(loops.weights(model), loops.weights(whole))


@pytest.mark.slow
@pytest.mark.parametrize("spec", some_of([loops.CODED, "compress=4bit,delay=1", "late_updates"], loops.CODED))
def test_a_resume_with_another_order_gives_the_same_bits(pool: Pool, spec: str) -> None:
    pool.run(resumed, 2, spec)


def members(rank: int, workers: int, orders: tuple[str, str]) -> list[str]:
    with same_members(workers) as membership:
        model, optimizer = wrap(Shuffled(orders[rank]), membership=membership)
        train(model, optimizer, rank)
        found = [bucket_order(model)]
        end_view(membership)
        train(model, optimizer, rank)
        assert membership.view.number == 2
        found.append(bucket_order(model))
        model.detach()
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("orders", "buckets"), [(("bca", "bca"), "acb"), (("bca", "cba"), "cba")])
def test_members_agree_on_the_order_in_each_view(pool: Pool, orders: tuple[str, str], buckets: str) -> None:
    assert pool.run(members, 2, orders) == [[buckets] * 2] * 2


class Communicating(Shuffled):
    """Has a collective call in its forward pass. tests/gpu/test_trace.py has SyncBatchNorm, which needs a GPU."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        dist.all_gather([torch.empty_like(x) for _ in range(dist.get_world_size())], x)
        return super().forward(x)


def trace_with_a_collective(rank: int, _workers: int) -> None:
    model, _optimizer = wrap(Communicating(), sample=torch.ones(2, WIDTH))
    assert bucket_order(model) == "abc"
    model.detach()


@pytest.mark.slow
def test_the_pass_of_a_sample_may_have_a_collective(pool: Pool) -> None:
    pool.run(trace_with_a_collective, 2)


def compiled_graphs(rank: int, _workers: int, outside: bool) -> list[int]:
    counts = []
    for ddp, arguments in (
        (nn.parallel.DistributedDataParallel, {}),
        (relaxc.DistributedDataParallel, {"spec": loops.plan(loops.CODED)}),
    ):
        torch.compiler.reset()
        net, graphs = Shuffled(), []

        def compiled(module: nn.Module, graphs: list[Any] = graphs) -> Any:
            return torch.compile(module, backend=lambda graph, _: graphs.append(graph) or graph)

        inner = ddp(net if outside else compiled(net), bucket_cap_mb=1, **arguments)
        train(compiled(inner) if outside else inner, loops.sgd(net), rank, range(2))
        counts.append(len(graphs))
    assert bucket_order(inner) == "abc"
    inner.detach()
    torch.compiler.reset()
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("outside", [True, False])
def test_torch_compile_cuts_its_graph_as_under_ddp(pool: Pool, outside: bool) -> None:
    assert pool.run(compiled_graphs, 1, outside) == [[3, 3]]


def save_after_backward_in_a_thread(_rank: int, _workers: int, spec: str) -> None:
    model, optimizer = wrap(Shuffled(), spec)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(model(torch.ones(2, WIDTH)).square().mean().backward).result()
    optimizer.step()
    assert "state" in optimizer.state_dict()["relaxc"].value
    model.detach()


@pytest.mark.parametrize("family", FAMILIES)
def test_the_plans_state_is_saved_if_backward_has_its_own_thread_as_on_a_gpu(pool: Pool, family: str) -> None:
    pool.run(save_after_backward_in_a_thread, 2, FAMILIES[family])
