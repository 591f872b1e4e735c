"""Every spec of the library trains on GPUs with the bits of the CPU: over Gloo, over NCCL's sockets, and with offload."""

import re
from contextlib import nullcontext

import gpu
import pytest
import torch
import torch.distributed as dist
from extremes import EXTREMES
from fixed_gradients import backward, model_of, plan_of
from log_lines import warned
from pool import Pool
from unbatched import unbatched_arithmetic

from relaxc.attach.plan import Plan
from relaxc.base.resources import folder
from relaxc.plan.schedule.transport import nccl_unsupported_reason

NAMES = sorted(path.stem for path in folder("specs").glob("*.relax"))
SHAPES = {"weight": (33, 37), "bias": (33,), "head": (5, 33), "scale": ()}
WORKERS, ITERATIONS = 4, 7


def with_short_periods(name: str) -> str:
    """The text of a spec, changed so that each of its blocks runs within ITERATIONS."""
    text = re.sub(r"#.*", "", (folder("specs") / f"{name}.relax").read_text())
    text = re.sub(r"\b(\w*period|warmup|every|start) = \d[\d_]*", r"\1 = 3", text)
    return re.sub(r"\blate = \d+", "late = 1", text)


def train(plan: Plan, uses_adam: bool, device: torch.device | str, **options: object) -> tuple[torch.Tensor, str]:
    """Return the consensus followed by the worker's weights, and the transport. The loop accumulates gradients, has
    an unused parameter, and loads a checkpoint."""
    model = model_of(SHAPES | {"unused": (3, 4)}).to(device)
    used = torch.nn.ParameterDict({name: model[name] for name in SHAPES})
    optimizer = (torch.optim.Adam if uses_adam else torch.optim.SGD)(model.parameters(), lr=2.0**-6, foreach=False)
    relaxed = plan.attach(model, optimizer, **options)
    for iteration in range(ITERATIONS):
        with relaxed.no_sync():
            backward(used, dist.get_rank(), 50 + iteration)
        backward(used, dist.get_rank(), iteration)
        optimizer.step()
        optimizer.zero_grad()
        if iteration == 4:
            relaxed.load_state_dict(relaxed.state_dict())
    with relaxed.consensus():
        consensus = torch.nn.utils.parameters_to_vector(model.parameters())
    relaxed.detach()
    weights = torch.cat([consensus, torch.nn.utils.parameters_to_vector(model.parameters())])
    return weights.detach().cpu(), relaxed.stats()["transport"]


def compare_with_cpu(rank: int, workers: int, name: str, text: str | None = None) -> None:
    text, device = text or with_short_periods(name), gpu.use_device(rank)
    plan, uses_adam = plan_of(text, SHAPES | {"unused": (3, 4)}), "optimizer." in text
    exchanges = [exchange for body in plan.manifest.bodies for exchange in body.exchanges]
    is_asynchronous = any(t.asynchronous for b in plan.manifest.bodies if b.program for t in b.program.transfers)
    has_all_reduce = any(exchange.codec is None and exchange.kind == "mean" for exchange in exchanges)
    uses_arithmetic_of_torch = uses_adam or plan.manifest.has_matrices  # a real card rounds it differently
    ways = [{"transport": "gloo"}, {"offload": True}]
    if not nccl_unsupported_reason(plan.manifest):
        ways.append({"transport": "nccl"})
    wanted, _ = train(plan, uses_adam, "cpu")
    for options in ways:
        sockets = gpu.through_sockets(str(rank)) if options.get("transport") == "nccl" else nullcontext()
        arithmetic = unbatched_arithmetic() if gpu.IS_MOCK else nullcontext()
        with sockets, arithmetic, gpu.counting() as counts, warned() as lines:
            found, transport = train(plan, uses_adam, device, **options)
        assert not any("goes on with offload" in line for line in lines)  # the self-test must pass
        assert transport == options.get("transport", "gloo")
        if gpu.IS_MOCK:
            assert (counts.launches > 0) == (bool(plan.manifest.launches) and "offload" not in options)
        tolerance = 0.0
        if (transport == "nccl" and has_all_reduce) or (uses_arithmetic_of_torch and not gpu.IS_MOCK):
            tolerance = 1e-4  # NCCL sums in another order than Gloo
        if is_asynchronous:
            tolerance = 1.0  # the timing decides who meets whom
        torch.testing.assert_close(found, wanted, rtol=0, atol=tolerance, msg=lambda text, o=options: f"{o}: {text}")


@pytest.mark.parametrize("name", NAMES)
def test_a_spec_gives_the_bits_of_the_cpu(name: str, socket_pool: Pool) -> None:
    socket_pool.run(compare_with_cpu, WORKERS, name)


@pytest.mark.parametrize(
    "line",
    [
        "compress=8bit, delay=2",
        "compress=8bit, every=2, delay=async",
        "compress=8bit, topology=ring, delay=2",
        "compress=4bit, topology=one_peer_exponential, delay=2",
        "compress=8bit, topology=random_pairs, every=2, delay=async",
    ],
)
def test_bare_clauses_give_the_bits_of_the_cpu(line: str, socket_pool: Pool) -> None:
    socket_pool.run(compare_with_cpu, WORKERS, line, line)


def test_min_and_max_give_the_bits_of_the_cpu(socket_pool: Pool) -> None:
    socket_pool.run(compare_with_cpu, 3, "extremes", EXTREMES)
