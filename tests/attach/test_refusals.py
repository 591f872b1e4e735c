"""Attach refuses models that a plan cannot serve. Every worker raises an error with a remedy, and no model is
changed."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import loops
import pytest
import torch
from families import FAMILIES
from pool import Pool
from torch import nn

import relaxc
from relaxc.build.plan_directory import MANIFEST, write_plan
from relaxc.build.runtime_library import MODULE, carried_name, runtime_identity
from relaxc.plan.manifest import encode


class Holder(nn.Module):
    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.inner = inner


class OnXla(nn.Parameter):
    """A parameter that pretends to be on an XLA device, which this build of torch doesn't support."""

    is_cpu, device = False, torch.device("xla", 0)


def ddp() -> nn.Module:
    return nn.parallel.DistributedDataParallel(loops.mlp())


def fsdp() -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = loops.mlp()
    return fully_shard(model, mesh=init_device_mesh("cpu", (torch.distributed.get_world_size(),)))


def dtensor() -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, distribute_tensor

    mesh = init_device_mesh("cpu", (torch.distributed.get_world_size(),))
    return Holder(nn.Parameter(distribute_tensor(torch.zeros(4), mesh, [Replicate()])))


def frozen() -> nn.Module:
    return loops.mlp().requires_grad_(False)


CASES: dict[str, tuple[str, Callable[[], nn.Module], str]] = {
    "ddp": ("RX0403", ddp, "bare model"),
    "ddp inside": ("RX0403", lambda: Holder(ddp()), "module inner is wrapped by DistributedDataParallel"),
    "fsdp": ("RX0403", fsdp, 'pass group=mesh["replicate"]'),
    "dtensor": ("RX0403", dtensor, "inner is spread over ranks 0 and 1"),
    "sparse": ("RX0406", lambda: Holder(nn.Embedding(5, 3, sparse=True)), "sparse=False"),
    "sparse bag": ("RX0406", lambda: Holder(nn.EmbeddingBag(5, 3, sparse=True)), "sparse=False"),
    "no data": ("RX0404", lambda: nn.Linear(3, 3, device="meta"), "to_empty"),
    "lazy": ("RX0404", lambda: nn.Sequential(nn.LazyLinear(3)), "one forward pass"),
    "unsupported device": ("RX0405", lambda: Holder(OnXla(torch.zeros(3))), "parameter inner is on xla:0"),
    "frozen": ("RX0402", frozen, "no parameter that requires a gradient"),
    "empty": ("RX0402", nn.ReLU, "no parameter"),
    "complex": ("RX0407", lambda: Holder(nn.Parameter(torch.zeros(3, dtype=torch.complex64))), "complex64"),
    "expanded": ("RX0408", lambda: Holder(nn.Parameter(torch.zeros(3, 1).expand(3, 4))), "contiguous"),
    "gaps": ("RX0408", lambda: Holder(nn.Parameter(torch.zeros(8)[::2])), "contiguous"),
}


def refusal(rank: int, workers: int, case: str) -> None:
    code, make, words = CASES[case]
    model = make()
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    sentence = loops.refused(code, lambda: loops.plan(loops.CODED).attach(model, optimizer))
    assert words in sentence, sentence
    assert not optimizer._optimizer_step_pre_hooks


@pytest.mark.parametrize("case", CASES)
def test_a_refusal_names_a_remedy(pool: Pool, case: str) -> None:
    pool.run(refusal, 2, case)


def functional_sparse(rank: int, workers: int) -> None:
    """A sparse gradient of a function, not of a module, is refused in backward."""
    model = Holder(nn.Parameter(torch.zeros(5, 3)))
    relaxed = loops.attach(loops.EXACT, model)
    rows = torch.nn.functional.embedding(torch.tensor([1, 2]), model.inner, sparse=True)
    assert "sparse=False" in loops.refused("RX0406", rows.sum().backward)
    relaxed.detach()


def test_a_sparse_gradient_of_a_function(pool: Pool) -> None:
    pool.run(functional_sparse, 2)


def on_one_only(rank: int, workers: int) -> None:
    model = loops.mlp() if rank == 0 else frozen()
    code = "RX0601" if rank == 0 else "RX0402"
    sentence = loops.refused(code, lambda: loops.attach(loops.EXACT, model))
    if rank == 0:
        assert "the plan could not be attached on rank 1" in sentence and "no parameter" in sentence


def test_a_refusal_on_one_worker_ends_all(pool: Pool) -> None:
    pool.run(on_one_only, 2)


def twice(rank: int, workers: int) -> None:
    model = loops.mlp()
    relaxed = loops.attach(loops.EXACT, model)
    assert "detach()" in loops.refused("RX0411", lambda: loops.attach(loops.CODED, model))
    assert "detach()" in loops.refused("RX0411", lambda: loops.attach(loops.CODED, nn.Sequential(model)))
    loops.backward(model, rank, 0)
    relaxed.detach()
    relaxed.detach()
    loops.attach(loops.CODED, model).detach()


def test_attached_twice(pool: Pool) -> None:
    pool.run(twice, 2)


def unmatched(rank: int, workers: int) -> None:
    sentence = loops.refused("RX0401", lambda: loops.attach("relax gradients for ndim >= 2", loops.mlp()))
    assert "0.bias and 2 more" in sentence


def test_a_parameter_without_a_statement(pool: Pool) -> None:
    pool.run(unmatched, 2)


def another_model(rank: int, workers: int) -> str:
    plan, model = relaxc.compile(loops.EXACT, model=loops.mlp(width=16)), loops.mlp(width=8)
    return loops.refused("RX0412", lambda: plan.attach(model, loops.sgd(model)))


def test_a_plan_that_was_compiled_for_another_model(pool: Pool) -> None:
    for said in pool.run(another_model, 2):
        assert "it has 0.weight f32[16, 6] where this one has 0.weight f32[8, 6]" in said


def swapped_arguments(rank: int, workers: int) -> str:
    model = loops.mlp()
    return loops.refused("RX0607", lambda: loops.plan(loops.EXACT).attach(loops.sgd(model), model))


def test_the_optimizer_in_the_place_of_the_model(pool: Pool) -> None:
    for said in pool.run(swapped_arguments, 2):
        assert "the model has the type SGD" in said and "attach(model, optimizer)" in said


def over_nccl(rank: int, workers: int) -> str:
    return loops.refused("RX0625", lambda: loops.attach(loops.EXACT, loops.mlp(), transport="nccl"))


def test_nccl_is_refused_for_a_model_on_the_cpu(pool: Pool) -> None:
    for said in pool.run(over_nccl, 2):
        assert "since the model is not on a CUDA device" in said and "leave out `transport`" in said


def with_a_broken_runtime(rank: int, workers: int, folder: Path) -> str:
    runtime = carried_name(runtime_identity())
    write_plan(folder, {MANIFEST: encode(loops.plan(loops.EXACT).manifest), runtime: b"not a library"})
    plan, model = relaxc.load(folder), loops.mlp()
    with pytest.MonkeyPatch.context() as patched:
        patched.delitem(sys.modules, MODULE, raising=False)  # an earlier test may have loaded the runtime
        return loops.refused("RX0507", lambda: plan.attach(model, loops.sgd(model)))


def test_a_carried_runtime_that_does_not_load(pool: Pool, tmp_path: Path) -> None:
    (said,) = pool.run(with_a_broken_runtime, 1, tmp_path / "plan")
    assert "does not load" in said and f"compile the plan {tmp_path / 'plan'} again" in said


def no_world() -> None:
    plan = loops.plan(loops.EXACT)
    model = loops.mlp()
    assert "init_process_group" in loops.refused("RX0600", lambda: plan.attach(model, loops.sgd(model)))


def outside(rank: int, workers: int) -> None:
    torch.distributed.destroy_process_group()
    no_world()


def test_without_torch_distributed(pool: Pool) -> None:
    pool.run(outside, 1)


@pytest.mark.slow
@pytest.mark.parametrize("spec", [
    "relax gradients { compress = topk(1%) }", "relax gradients { compress = ternary }", "relax with dgc",
    "algorithm a { step  weight = mix(weight / (1 + norm(weight)), ring) }\nrelax with a",
])  # fmt: skip
def test_a_tensor_that_is_too_large_to_be_one_block(spec: str) -> None:
    """A kernel counts the elements of a block in 32 bits. With a codec of fixed blocks a tensor may have any size."""
    from types import SimpleNamespace

    from relaxc.errors import ModelError
    from relaxc.plan.parameters import Parameter
    from relaxc.worker.setup import scheduling

    def fit(text: str, elements: int) -> None:
        manifest, read = loops.plan(text).manifest, SimpleNamespace(parameters=[Parameter(0, "w", (elements,), "bf16")])
        scheduling._refuse_large(manifest, read, [0])  # type: ignore[arg-type]

    fit(spec, 2**31 - 2**13)
    fit("relax gradients { compress = quadratic }", 2**33)
    with pytest.raises(ModelError, match="RX0416: parameter w has 2,147,483,656 elements"):
        fit(spec, 2**31 + 8)


def too_large(rank: int, workers: int) -> str:
    """Nothing writes to the parameter, so it takes no memory."""
    model = Holder(nn.Parameter(torch.empty(2**31 + 8, dtype=torch.bfloat16)))
    return loops.refused("RX0416", lambda: loops.attach("relax gradients { compress = topk(1%) }", model))


@pytest.mark.slow
def test_attach_refuses_a_tensor_that_is_too_large(pool: Pool) -> None:
    (said,) = pool.run(too_large, 1)
    assert "parameter inner has 2,147,483,656 elements" in said and "use a codec `per block`" in said


def short_of_memory(rank: int, workers: int) -> str:
    """topk takes a tensor as one block and needs scratch memory of its size, which cannot be allocated here."""
    import resource

    model = nn.Module()
    model.weight = nn.Parameter(torch.zeros(1 << 25))
    loops.plan("relax gradients { compress = topk(10) }").attach(model, torch.optim.SGD([model.weight], 0.1))
    loss = model.weight.sum()
    model.weight.grad = torch.zeros(1 << 25)
    pages = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()  # noqa: SIM115, PTH123
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (pages + (200 << 20), before[1]))
    try:
        return loops.refused("RX0603", loss.backward)
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


@pytest.mark.slow
def test_a_kernel_that_gets_no_memory_ends_in_an_error(pool: Pool) -> None:
    for said in pool.run(short_of_memory, 1):
        assert "out of memory for the scratch" in said


def captured(rank: int, workers: int) -> str:
    model = loops.mlp()
    relaxed = loops.plan(loops.EXACT).attach(model, torch.optim.SGD(model.parameters(), 0.1))
    x, _ = loops.batch(rank, 0)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(torch.cuda, "is_initialized", lambda: True)
        patched.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        with torch.no_grad():
            model(x)
        said = loops.refused("RX0631", lambda: model(x))
    relaxed.detach()
    return said


def test_a_step_captured_in_a_cuda_graph(pool: Pool) -> None:
    for said in pool.run(captured, 1):
        assert "in whose replay no hook runs" in said


def with_captured_step(rank: int, workers: int, spec: str, is_refused: bool) -> None:
    model = loops.mlp()
    relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model))
    loops.loss(model, loops.batch(rank, 0)).backward()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("relaxc.attach.step_hooks.is_capturing", lambda: True)
        if is_refused:
            assert "optimizer.step() is captured" in loops.refused("RX0631", optimizer.step)
        else:
            optimizer.step()
    relaxed.detach()


@pytest.mark.parametrize("family", FAMILIES)
def test_a_graph_of_only_the_optimizers_step_is_refused_if_the_plan_has_a_part_in_it(pool: Pool, family: str) -> None:
    pool.run(with_captured_step, 2, FAMILIES[family], family not in ("exact", "compressed"))
