"""torch.compile before and after attach. Compiled autograd cannot run the hooks, and is refused."""

import warnings

import loops
import pytest
import torch
from cases import pairs
from families import FAMILIES
from pool import Pool
from torch import nn

import relaxc

pytestmark = pytest.mark.slow


def compiled(rank: int, workers: int, backend: str, before: bool, spec: str) -> None:
    torch._dynamo.reset()
    bare = loops.mlp()
    model = torch.compile(bare, backend=backend)
    relaxed = loops.attach(spec, model if before else bare)
    for t in range(2):
        bare.zero_grad()
        loops.backward(model, rank, t)
        wanted = loops.mean_alone(bare, workers, lambda m, r, t=t: loops.backward(m, r, t))
        loops.close(loops.gradients(bare), wanted, 1e-5 if spec == loops.EXACT else 0.05)
    names = {key.split("/")[2] for key in relaxed.state_dict() if key.startswith("residual/")}
    assert names == ({name for name, _ in bare.named_parameters()} if spec == loops.CODED else set())
    relaxed.detach()


@pytest.mark.parametrize(
    ("backend", "spec", "before"),
    pairs([("eager", loops.CODED), ("aot_eager", loops.EXACT), ("aot_eager", loops.CODED)], (True, False)),
)
def test_compiled_before_and_after_attach(pool: Pool, backend: str, before: bool, spec: str) -> None:
    pool.run(compiled, 2, backend, before, spec)


def selected_by_name(rank: int, workers: int) -> None:
    """Selectors use the model's own names, whether or not it was compiled before."""
    spec = 'relax gradients for "0.*" { compress = 8bit, feedback = both }\nrelax gradients'
    relaxed = loops.attach(spec, torch.compile(loops.mlp(), backend="eager"))
    kept = {key for key in relaxed.state_dict() if key.startswith("residual/")}
    assert kept == {f"residual/grad/0.{part}/rank{rank}" for part in ("weight", "bias")}
    relaxed.detach()


def test_selectors_ignore_the_wrapper_of_torch_compile(pool: Pool) -> None:
    pool.run(selected_by_name, 2)


def compiled_autograd(rank: int, workers: int) -> None:
    from torch._dynamo import compiled_autograd

    model = loops.mlp()
    relaxed = loops.attach(loops.EXACT, model)
    loss = loops.loss(model, loops.batch(rank, 0))
    with compiled_autograd._enable(lambda graph: graph):
        sentence = loops.refused("RX0610", loss.backward)
    assert "torch._dynamo.config.compiled_autograd = False" in sentence
    model.zero_grad()
    loops.backward(model, rank, 1)
    loops.close(loops.gradients(model), loops.mean_alone(model, workers, lambda m, r: loops.backward(m, r, 1)))
    relaxed.detach()


def test_compiled_autograd_is_refused(pool: Pool) -> None:
    pool.run(compiled_autograd, 2)


class Recomputed(nn.Module):
    """`inner` is recomputed in backward `times` times."""

    def __init__(self, reentrant: bool, times: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.inner, self.last = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.reentrant, self.times = reentrant, times

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        from torch.utils.checkpoint import checkpoint

        x = self.first(x)
        for _ in range(self.times):
            x = checkpoint(self.inner, x, use_reentrant=self.reentrant)
        return self.last(x)


def recomputed(rank: int, workers: int, reentrant: bool, times: int, spec: str) -> None:
    model = Recomputed(reentrant, times)
    relaxed = loops.attach(spec, model)
    for t in range(3):
        model.zero_grad()
        loops.backward(model, rank, t)
        wanted = loops.mean_alone(model, workers, lambda m, r, t=t: loops.backward(m, r, t))
        loops.close(loops.gradients(model), wanted, 1e-5 if spec == loops.EXACT else 0.05)
    assert relaxed.stats()["iterations"] == 3
    relaxed.detach()


@pytest.mark.parametrize("spec", [loops.EXACT, loops.CODED])
@pytest.mark.parametrize(("reentrant", "times"), [(False, 1), (False, 2), (True, 1)])
def test_activation_checkpointing(pool: Pool, reentrant: bool, times: int, spec: str) -> None:
    pool.run(recomputed, 2, reentrant, times, spec)


def reentrant_twice(rank: int, workers: int) -> None:
    model = Recomputed(True, 2)
    relaxed = loops.attach(loops.EXACT, model)
    sentence = loops.refused("RX0611", lambda: loops.backward(model, rank, 0))
    assert "inner" in sentence and "use_reentrant=False" in sentence and "cached losses" in sentence
    relaxed._worker.connection.stop()


def test_reentrant_checkpointing_of_a_module_used_twice(pool: Pool) -> None:
    pool.run(reentrant_twice, 1)


def with_compiled_step(rank: int, workers: int, spec: str) -> None:
    found = []
    for compiles in (False, True):
        torch._dynamo.reset()
        model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(spec), advise=False)
        optimizer = loops.sgd(model)
        update = torch.compile(lambda o=optimizer: o.step(), backend="aot_eager", disable=not compiles)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for t in range(6):
                loops.backward(model, rank, t)
                update()
                optimizer.zero_grad()
        assert not [str(each.message) for each in caught if "dynamo" in str(each.message).lower()]
        assert model.relaxed.iterations == 6
        model.detach()
        found.append(loops.weights(model))
    if not model.plan.manifest.has_asynchronous_exchanges:
        loops.close(*found)


@pytest.mark.parametrize("spec", FAMILIES.values(), ids=FAMILIES)
def test_a_compiled_step_of_the_optimizer_trains_as_a_plain_step_does(pool: Pool, spec: str) -> None:
    pool.run(with_compiled_step, 2, spec)
