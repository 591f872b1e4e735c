"""Specs with matrices on GPUs and over NCCL. cuBLAS and cuSOLVER round differently, within the contract's tolerance."""

from dataclasses import replace
from unittest.mock import patch

import gpu
import loops
import msgspec
import numpy as np
import pytest
import torch
from fixed_gradients import gradient, model_of, plan_of
from log_lines import warned
from matrix_specs import LOWRANK, MATRIX_SPECS, QUANTIZED
from pool import Pool
from reference_runs import program_of

from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.matrix_batches import BATCHED
from relaxc.worker.exchange import matrix_calls

SHAPES = {"a": (33, 37), "b": (130,), "c": (16, 3, 3, 3), "d": (140, 33)}
STEPS = 3
TOLERANCE = 1e-4
"""Of the norm of each gradient, as ARCHITECTURE.md states."""


def exchanged(rank: int, spec: str, device: torch.device | str, absent: str = "") -> tuple[list[torch.Tensor], str]:
    """Return the gradients of all steps, and the transport. Rank 1 has no gradient for the parameter `absent`."""
    model = model_of(SHAPES).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed, found = plan_of(spec, SHAPES).attach(model, optimizer), []
    for t in range(STEPS):
        optimizer.zero_grad()
        used = [(n, p) for n, (name, p) in enumerate(model.items()) if (rank, name) != (1, absent)]
        for_order = used[::-1] if absent and rank else used
        sum((p * gradient(rank, t, p, n)).sum() for n, p in for_order).backward()
        found += [p.grad.cpu() for p in model.values()]
        optimizer.step()
    relaxed.detach()
    return found, relaxed.stats()["transport"]


def interpreted(spec: str, workers: int) -> list[np.ndarray]:
    parameters = [Parameter(n, name, shape, "f32") for n, (name, shape) in enumerate(SHAPES.items())]
    running, found = Interpreter(program_of(spec), parameters, workers, SEED), []
    for t in range(STEPS):
        grads = [[gradient(w, t, torch.empty(p.shape), p.index).numpy() for p in parameters] for w in range(workers)]
        found += running.iterate(grads)[0]
    return found


def within_the_tolerance(rank: int, workers: int, spec: str) -> None:
    """The script allows TF32 for its model, and calls backward() within autocast."""
    device = gpu.use_nccl()
    torch.backends.cuda.matmul.allow_tf32 = True
    try:
        with torch.autocast("cuda"):
            found, transport = exchanged(rank, spec, device)
        assert torch.backends.cuda.matmul.allow_tf32
    finally:
        torch.backends.cuda.matmul.allow_tf32 = False
    assert transport == "nccl"
    for of_gpu, wanted in zip(found, interpreted(spec, workers), strict=True):
        assert np.linalg.norm(of_gpu.flatten().numpy() - wanted) <= TOLERANCE * np.linalg.norm(wanted)
    for of_other in loops.everywhere(found, workers):
        loops.same(of_other, found)


def test_over_nccl_all_workers_have_the_same_bits_within_the_tolerance(pool: Pool) -> None:
    pool.run(within_the_tolerance, 3, f"relax gradients for ndim < 2\n{LOWRANK}")


def in_other_orders(rank: int, workers: int, absent: str) -> None:
    found, transport = exchanged(rank, QUANTIZED, gpu.use_nccl(), absent)
    assert transport == "nccl"
    for of_other in loops.everywhere(found, workers):
        loops.same(of_other, found)


@pytest.mark.parametrize("absent", ["b", pytest.param("d", marks=pytest.mark.mock_nccl)])
def test_a_program_and_the_gradient_exchange_launch_in_one_order(pool: Pool, absent: str) -> None:
    """The ranks get their gradients in opposite orders, and rank 1 lacks one. The mock NCCL reports a wrong order."""
    pool.run(in_other_orders, 2, absent)


def without_a_wait(rank: int, _workers: int, spec: str) -> None:
    model = model_of(SHAPES).to(gpu.use_nccl())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxed = plan_of(spec, SHAPES).attach(model, optimizer)
    given = [gradient(rank, 0, p, n) for n, p in enumerate(model.values())]
    try:
        for mode in ("default", "default", "error"):  # The first two steps bind the calls, and measure the norms.
            torch.cuda.set_sync_debug_mode(mode)
            torch.autograd.backward(list(model.values()), given)
            optimizer.step()
            optimizer.zero_grad()
    finally:
        torch.cuda.set_sync_debug_mode("default")
    relaxed.detach()


@pytest.mark.parametrize("name", ["low_rank", "own update"])
def test_a_step_that_measures_no_norms_never_waits_for_the_gpu(pool: Pool, name: str) -> None:
    """torch raises an error if the CPU waits."""
    pool.run(without_a_wait, 2, MATRIX_SPECS.get(name, name))


def with_zeros_and_a_spike(rank: int, workers: int) -> None:
    """The matrix is too large for a norm in one thread block, about which `attach` would warn."""
    shapes, device = {"a": (600, 480)}, gpu.use_nccl()
    model = model_of(shapes).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with warned() as caught:
        relaxed = plan_of("low_rank", shapes).attach(model, optimizer)
    assert not [line for line in caught if "RX0384" in line]
    for t in range(2):
        optimizer.zero_grad()
        given = gradient(rank, t, model["a"], 0) * (1e4 if (rank, t) == (1, 0) else 1)
        given[: 590 * t] = 0
        given[:, : 100 * t] = 0
        model["a"].backward(given)
        optimizer.step()
    relaxed.detach()
    found = model["a"].grad.cpu()
    assert not found[:590].any() and not found[:, :100].any() and 0 < found.norm() < 2 * given.norm().item()
    loops.same(*loops.everywhere([found], workers))


def test_low_rank_keeps_zeros_and_drops_a_spike(pool: Pool) -> None:
    pool.run(with_zeros_and_a_spike, 2)


EACH_BATCHED_FUNCTION = """
algorithm a {
  let common = mean(grad + weight)
  let p = orthonormal(common @ random(columns, 2))
  let top = singular(common, 1)
  weight -= p @ mean(p.T @ grad) + top @ ones(1, columns) + newton_schulz(common) + unit_columns(weight + common) }
relax with a
"""
LAYERS = {f"w{n}": shape for n, shape in enumerate([(24, 9), (7, 3, 2, 2)] * 3)}


def with_a_bucket_for_each_layer(rank: int, device: torch.device | str) -> list[torch.Tensor]:
    model, plan = model_of(LAYERS).to(device, memory_format=torch.channels_last), plan_of(EACH_BATCHED_FUNCTION, LAYERS)
    sizes = {name: 256 for name in plan.manifest.__struct_fields__ if name.endswith("bucket_bytes")}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = replace(plan, manifest=msgspec.structs.replace(plan.manifest, **sizes)).attach(model, optimizer)
    assert len(relaxed._worker.connection.buckets) == len(LAYERS)
    for t in range(2):
        optimizer.zero_grad()
        sum((p * gradient(rank, t, p, n)).sum() for n, p in enumerate(model.values())).backward()
        optimizer.step()
    relaxed.detach()
    return [p.detach().cpu() for p in model.values()]


def in_batches(rank: int, workers: int) -> None:
    wanted = with_a_bucket_for_each_layer(rank, "cpu")
    with patch.object(matrix_calls, "apply", wraps=matrix_calls.apply) as apply:
        found = with_a_bucket_for_each_layer(rank, gpu.use_nccl())
    assert {(call.args[0], len(call.args[1])) for call in apply.call_args_list} == {(name, 3) for name in BATCHED}
    for of_gpu, of_cpu in zip(found, wanted, strict=True):
        assert (of_gpu - of_cpu).norm() <= TOLERANCE * of_cpu.norm()
    loops.same(*loops.everywhere(found, workers))


def test_equal_shapes_of_different_buckets_form_a_batch(pool: Pool) -> None:
    pool.run(in_batches, 2)
