"""`relaxc.Exchange` has the bits of the wrapper, takes tensors in each form, and refuses each misuse before it sends."""

import copy
import os
import pickle
import re
import signal
import threading
from contextlib import suppress
from pathlib import Path

import loops
import pytest
import torch
import torch.distributed as dist
from explicit_ways import compare_ways
from forked_python import forked_python
from log_lines import logged
from pool import Pool
from ports import free_port
from pretended_hosts import on_host
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torchrun import output_of, start_command

import relaxc
from relaxc.cli.main import status
from relaxc.errors import BuildError, ModelError

SPEC = "four_bits"
slow = pytest.mark.slow


def values(rank: int, *shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(rank))


def assert_mean(found: torch.Tensor, workers: int, *shape: int) -> None:
    wanted = sum(values(rank, *shape) for rank in range(workers)) / workers
    assert (found.float() - wanted).norm() <= 0.2 * wanted.norm()
    first, *others = loops.everywhere([found], workers)
    for other in others:
        loops.same(other, first)


# --- the bits of the wrapper


def ways(rank: int, _workers: int, spec: str, dtype: torch.dtype, hosts: str) -> None:
    with on_host(hosts, rank):
        compare_ways(spec, dtype)


@pytest.mark.parametrize(
    ("spec", "dtype", "hosts"),
    [
        (SPEC, torch.float32, "aa"),
        (SPEC, torch.bfloat16, "aa"),
        pytest.param(SPEC, torch.float16, "abc", marks=slow),
        pytest.param("two_bits", torch.float32, "aabb", marks=slow),
        pytest.param("allreduce", torch.float32, "ab", marks=slow),
        pytest.param("random_k", torch.float32, "abc", marks=slow),
    ],
)
def test_each_way_has_the_bits_of_the_wrapper(pool: Pool, spec: str, dtype: torch.dtype, hosts: str) -> None:
    pool.run(ways, len(hosts), spec, dtype, hosts)


def in_subgroup(rank: int, _workers: int) -> None:
    group = dist.new_group([0, 2])
    if rank == 1:
        loops.refused(
            "RX0600", lambda: relaxc.Exchange(loops.plan(SPEC), ones := torch.ones(3), group).all_reduce(ones)
        )
    else:
        compare_ways(SPEC, group=group)


def test_each_way_has_the_bits_of_the_wrapper_in_a_subgroup(pool: Pool) -> None:
    pool.run(in_subgroup, 3)


# --- the forms of tensors


def forms(rank: int, workers: int) -> None:
    plan = loops.plan(SPEC)
    flat = values(rank, 5000)
    with logged() as lines:
        assert relaxc.Exchange(plan, flat).all_reduce(flat) is None
    assert_mean(flat, workers, 5000)
    assert rank or re.search(r"25(\.\d)? % of DDP's bytes$", lines[0]), "a flat buffer counts as a vector"

    exchange = relaxc.Exchange(plan, (torch.empty(64, 160)[:, ::2], torch.empty(0, 3), torch.empty(())))
    transposed, with_gaps = values(rank, 64, 80).T.contiguous().T, torch.zeros(64, 160)
    with_gaps[:, ::2] = values(rank, 64, 80)
    for matrix in (transposed, with_gaps[:, ::2], values(rank, 64, 80).requires_grad_()):
        exchange.all_reduce(iter([matrix, None, scalar := values(rank)]))
        assert_mean(matrix.detach(), workers, 64, 80)
        assert_mean(scalar, workers)
    assert not with_gaps[:, 1::2].any()

    exchange = relaxc.Exchange(plan, flat)
    for mode in (True, False):
        with torch.inference_mode(mode):
            exchange.all_reduce(flat := values(rank, 5000))
            assert_mean(flat, workers, 5000)


def test_tensors_of_each_form_get_their_means(pool: Pool) -> None:
    pool.run(forms, 2)


def two_objects(rank: int, workers: int) -> None:
    first, second = values(rank, 64, 80), values(rank, 300).bfloat16()
    works = [relaxc.Exchange(loops.plan(SPEC), each).all_reduce(each, async_op=True) for each in (first, second)]
    assert all(work.wait() and work.wait() for work in (works if rank else works[::-1]))
    assert_mean(first, workers, 64, 80)
    assert_mean(second, workers, 300)


def test_two_objects_exchange_at_once(pool: Pool) -> None:
    pool.run(two_objects, 2)


def overflow(rank: int, workers: int, spec: str) -> None:
    exchange = relaxc.Exchange(loops.plan(spec), gradient := values(rank, 64, 80).half())
    gradient[3, 3] = torch.inf if rank else 0.0
    exchange.all_reduce(gradient)
    assert not gradient.isfinite().all()
    exchange.all_reduce(gradient := values(rank, 64, 80).half())
    clean = relaxc.Exchange(loops.plan(spec), gradient)
    for _ in range(2):  # The finite elements of the first exchange may leave their residuals.
        clean.all_reduce(expected := values(rank, 64, 80).half())
    wanted = sum(values(each, 64, 80) for each in range(workers)) / workers
    assert (gradient - wanted).norm() <= 1.05 * (expected - wanted).norm()


@pytest.mark.parametrize("spec", [SPEC, loops.CODED])
def test_an_overflow_reaches_all_ranks_and_leaves_no_trace(pool: Pool, spec: str) -> None:
    pool.run(overflow, 3, spec)


def sharded(rank: int, _workers: int) -> None:
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = loops.mlp()
    wanted = loops.mean_alone(model, 4, lambda alone, other: loops.backward(alone, other, 0))
    exchange = relaxc.Exchange(loops.plan(loops.EXACT), fully_shard(model, mesh=mesh["shard"]), mesh["replicate"])
    loops.backward(model, rank, 0)
    exchange.all_reduce(p.grad for p in model.parameters())
    loops.close([p.grad.full_tensor() for p in model.parameters()], wanted)


@slow
def test_each_rank_exchanges_its_part_of_a_dtensor(pool: Pool) -> None:
    pool.run(sharded, 4)


def other_shards(_rank: int, workers: int) -> None:
    flat = FullyShardedDataParallel(loops.mlp(), device_id=torch.device("cpu"))
    by_rows = fully_shard(loops.mlp(), mesh=dist.init_device_mesh("cpu", (workers,)))
    alone, _ = dist.new_subgroups(1)
    for model in (flat, by_rows, list(by_rows.parameters())):
        assert "different shards" in loops.refused("RX0403", lambda: relaxc.Exchange(loops.plan(SPEC), model))  # noqa: B023
        relaxc.Exchange(loops.plan(SPEC), model, alone)


def test_a_group_with_other_shards_is_refused(pool: Pool) -> None:
    pool.run(other_shards, 2)


# --- the life of the object

SCRIPT = """
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
import relaxc

def methods():
    return [dict(vars(each)) for each in (torch.optim.Optimizer, torch.amp.GradScaler, DistributedDataParallel)]

model = nn.Linear(64, 64)
torch.optim.SGD(model.parameters())
before = methods()
exchange = relaxc.Exchange("./plan", model)
model.bfloat16()
dist.init_process_group("gloo")
gradients = [torch.full_like(p, dist.get_rank()) for p in model.parameters()]
exchange.all_reduce(gradients)
assert methods() == before and not model._forward_pre_hooks and not model.weight._post_accumulate_grad_hooks
print(f"mean {gradients[0].float().mean():.1f}", flush=True)
exchange.all_reduce(gradients, async_op=True)
"""


@slow
def test_a_script_makes_it_early_and_ends_without_a_wait_and_nothing_is_patched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("script.py").write_text(SCRIPT)
    assert status(["compile", SPEC, "-o", "plan"]) == 0
    launcher = ["-m", "torch.distributed.run", f"--master-port={free_port()}", "--nproc-per-node=2"]
    output = output_of(start_command(*forked_python(), *launcher, "script.py"))
    assert output.count("mean 0.5") == 2 and "of DDP's bytes" in output and "Traceback" not in output, output


def closing(rank: int, workers: int) -> None:
    with relaxc.Exchange(loops.plan(SPEC), gradient := values(rank, 64, 80)) as exchange:
        work = exchange.all_reduce(gradient, async_op=True)
        threads = set(threading.enumerate())
        for call in (lambda: exchange.all_reduce(gradient), exchange.state_dict, lambda: exchange.load_state_dict({})):
            assert "in flight" in loops.refused("RX0641", call)
    assert_mean(gradient, workers, 64, 80)
    assert work.wait() and set(threading.enumerate()) < threads
    exchange.close()
    for call in (lambda: exchange.all_reduce(gradient), exchange.state_dict, lambda: exchange.load_state_dict({})):
        assert "closed" in loops.refused("RX0641", call)


def test_a_with_block_waits_and_closes(pool: Pool) -> None:
    pool.run(closing, 2)


def left_by_exception(rank: int, _workers: int) -> None:
    with suppress(KeyError), relaxc.Exchange(loops.plan(SPEC), gradient := values(rank, 64, 80)) as exchange:
        work = exchange.all_reduce(gradient, async_op=True)
        dist.barrier()
        raise KeyError
    assert "has left the `with` block" in loops.refused("RX0641", work.wait)
    assert "don't hold their means" in loops.refused("RX0641", work.wait)


def test_no_wait_succeeds_without_the_means(pool: Pool) -> None:
    pool.run(left_by_exception, 2)


def copies(rank: int, workers: int) -> None:
    model = nn.Linear(80, 64, bias=False)
    model.exchange = relaxc.Exchange(loops.plan(SPEC), model, dist.group.WORLD)
    model.exchange.all_reduce(first := values(rank, 64, 80))
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other.exchange.all_reduce(again := values(rank, 64, 80))
        assert torch.equal(again, first), "a copy has no residuals"
    model.exchange.all_reduce(second := values(rank, 64, 80))
    assert not torch.equal(second, first)
    with_group = relaxc.Exchange(loops.plan(SPEC), model, dist.new_group(list(range(workers))))
    loops.refused("RX0641", lambda: copy.deepcopy(with_group))


def test_a_copy_connects_anew(pool: Pool) -> None:
    pool.run(copies, 2)


# --- mistakes


def wrong_tensors(rank: int, workers: int) -> None:
    matrix, vector = values(rank, 64, 80), values(rank, 80)
    exchange = relaxc.Exchange(loops.plan(SPEC), [matrix, vector])
    exchange.state_dict()
    mistakes = {
        "got 1 tensors, but the Exchange was made for 2": matrix,
        "tensor 0 is float32[80] on cpu, but the Exchange was made for float32[64, 80] on cpu": [vector, matrix],
        "tensor 0 is bfloat16[64, 80]": [matrix.bfloat16(), vector],
        "tensor 0 is float32[64, 80] on meta": [matrix.to("meta"), vector],
        "not a plain, dense tensor": [matrix.to_sparse(), vector],
        "tensor 0 is None": [None, vector],
        "tensor 0 is a float": [1.0, vector],
        "tensor 0 is expanded": [vector.expand(64, 80), vector.clone()],
        "0 and 1 share their memory": [matrix, matrix[0]],
        "the tensors 0 and 1 share": [matrix, matrix[5]],
        "tensor 1 is a parameter": [matrix, nn.Parameter(vector)],
    }
    for message, tensors in mistakes.items() if rank else ():
        assert message in loops.refused("RX0640", lambda: exchange.all_reduce(tensors))  # noqa: B023
    exchange.all_reduce([matrix, vector])
    assert_mean(matrix, workers, 64, 80)
    loops.refused("RX0407", lambda: relaxc.Exchange(loops.plan(SPEC), counts := vector.long()).all_reduce(counts))


def test_wrong_tensors_are_refused_before_anything_is_sent(pool: Pool) -> None:
    """Only one rank makes the mistakes, and the next exchange is still right."""
    pool.run(wrong_tensors, 2)


def disagree(rank: int, _workers: int) -> None:
    tensor = torch.ones(8, 4 + rank)
    message = loops.refused("RX0601", lambda: relaxc.Exchange(loops.plan(SPEC), tensor).all_reduce(tensor))
    assert "[8, 4]" in message and "[8, 5]" in message


def test_ranks_with_different_shapes_get_an_error(pool: Pool) -> None:
    pool.run(disagree, 2)


def compiled_for_a_model(rank: int, workers: int, folder: Path) -> None:
    model = nn.Linear(80, 64, bias=False)
    relaxc.Exchange(folder, model).all_reduce(gradient := values(rank, 64, 80))
    assert_mean(gradient, workers, 64, 80)
    loops.refused("RX0412", relaxc.Exchange(folder, nn.Linear(80, 64)).state_dict)


def test_a_plan_for_a_model_serves_only_this_model(pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "one_layer.py").write_text("from torch import nn\ndef make(): return nn.Linear(80, 64, bias=False)\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert status(["compile", "allreduce", "--model", "one_layer:make", "-o", str(tmp_path / "plan")]) == 0
    pool.run(compiled_for_a_model, 2, tmp_path / "plan")


def other_state(_rank: int, _workers: int) -> None:
    exchange = relaxc.Exchange(loops.plan(SPEC), tensor := torch.ones(8, 4))
    exchange.load_state_dict(relaxc.Exchange(loops.plan(SPEC), torch.ones(8, 5)).state_dict())
    loops.refused("RX0606", lambda: exchange.all_reduce(tensor))


def test_the_state_of_other_tensors_is_refused(pool: Pool) -> None:
    pool.run(other_state, 2)


def other_steps(rank: int, workers: int) -> None:
    first = relaxc.Exchange(loops.plan(SPEC), gradient := values(rank, 64, 80))
    early = first.state_dict()
    first.all_reduce(gradient.clone())
    state = first.state_dict()
    exchange = relaxc.Exchange(loops.plan(SPEC), gradient)
    if rank == 0:
        exchange.load_state_dict(state)
    message = loops.refused("RX0606", lambda: exchange.all_reduce(gradient))
    assert "rank 0 has loaded a checkpoint, and rank 1 has loaded nothing" in message
    for wrong in (early, {}):
        loops.refused("RX0606", lambda: exchange.load_state_dict(wrong if rank else state))  # noqa: B023
    exchange.load_state_dict(state)
    exchange.all_reduce(gradient)
    assert_mean(gradient, workers, 64, 80)


def test_all_ranks_must_load_the_same_step(pool: Pool) -> None:
    """With a spec such as random_k, the ranks would get wrong and different means."""
    pool.run(other_steps, 2)


def unused_statement(rank: int, _workers: int) -> None:
    with logged() as lines:
        relaxc.Exchange("relax gradients for embedding\nrelax gradients", torch.ones(4, 4)).state_dict()
    assert rank or any("for embedding` applies to no parameter" in line for line in lines), lines


def test_a_statement_that_matches_no_tensor_gets_a_warning(pool: Pool) -> None:
    pool.run(unused_statement, 2)


@pytest.mark.parametrize(
    "spec", [loops.LATE, *(pytest.param(name, marks=slow) for name in ("local_sgd", "diloco", "dpsgd", "swarm"))]
)
def test_a_spec_that_needs_the_optimizer_is_refused(spec: str) -> None:
    with pytest.raises(ModelError, match=r"(?s)RX0470.*attach"):
        relaxc.Exchange(spec, torch.ones(3))


def test_wrong_arguments_are_refused_at_once() -> None:
    plan, model = loops.plan(SPEC), nn.Linear(2, 2)
    for wrong in ([], model.named_parameters(), [model.weight.grad], None, nn.Tanh()):
        loops.refused("RX0640", lambda: relaxc.Exchange(plan, wrong))  # noqa: B023
    with pytest.raises(TypeError, match="'scaler'"):
        relaxc.Exchange(plan, model, scaler=None)
    with pytest.raises(TypeError, match="always takes the mean"):
        relaxc.Exchange(plan, model).all_reduce([], dist.ReduceOp.AVG)
    loops.refused("RX0600", lambda: relaxc.Exchange(plan, model).all_reduce(model.parameters()))


@pytest.mark.parametrize(
    ("path", "message"),
    [("build/plan", "RX0510.*relaxc compile SPEC -o build/plan"), ("mine.relax", "RX0510.*path"), ("./", "RX0511")],
)
def test_a_missing_plan_is_named(path: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BuildError, match=f"(?s){message}"):
        relaxc.Exchange(path, nn.Linear(2, 2))
    with pytest.raises(BuildError, match=f"(?s){message}"):
        relaxc.DistributedDataParallel(nn.Linear(2, 2), spec=path)


# --- lost peers


def loses_peer(rank: int, _workers: int, fault: signal.Signals, timeout: float) -> None:
    relaxc.Exchange(loops.plan(SPEC), gradient := values(rank, 64, 80)).all_reduce(gradient)  # loads the runtime
    with relaxc.Exchange(loops.plan(SPEC), gradient, timeout=timeout) as exchange:
        exchange.all_reduce(gradient)
        dist.barrier()
        if rank == 1:
            os.kill(os.getpid(), fault)
        for _ in range(2):
            with pytest.raises(RuntimeError, match=r"(?s)RX060[34].*rank 1"):
                exchange.all_reduce(gradient)


@pytest.mark.parametrize(("fault", "timeout"), [(signal.SIGKILL, 300), pytest.param(signal.SIGSTOP, 8, marks=slow)])
def test_a_lost_peer_raises_a_runtime_error(pool: Pool, fault: signal.Signals, timeout: float) -> None:
    pool.run(loses_peer, 2, fault, timeout, failing=1)
