"""The interpreter repeats a recorded asynchronous run with the same bits."""

import itertools
import random
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import pairs, some_of
from folders import ROOT
from pool import Pool
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.reference.replay import read_record, replay
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter

SHAPES = {"a": ((40, 30), "f32"), "b": ((7,), "f32"), "c": ((5, 120), "f64")}
PARAMETERS = [Parameter(n, name, shape, dtype) for n, (name, (shape, dtype)) in enumerate(SHAPES.items())]
RATE, ITERATIONS = 0.1, (25, 40, 32, 28)

CODED = "let code = encode(weight, minmax(4, block = 64, rounding = stochastic))"
SPECS = {
    "ready": "relax weights { topology = ready_pairs(complete), delay = async }",
    "pairs": "relax weights { topology = random_pairs, delay = async }",
    "pairs, bounded": "relax weights { topology = random_pairs, delay = async(max = 2) }",
    "rising momentum": "relax updates { every = 2, compress = 8bit, delay = async, ramp = 2 }",
    "ring, every 3": "relax weights { topology = ring, every = 3, delay = async }",
    "a width, pairs": "compress=8bit, topology=random_pairs, every=4, delay=async",
    "a width, ring": "compress=4bit, topology=ring, delay=async",
    "a width, one way": "compress=8bit, topology=one_peer_exponential, delay=async",
    "extremes": """algorithm extremes() {
      step
      let moved = (min(weight, over = workers) + max(weight, over = workers)) / 2 - weight
      after async { weight += moved }
    }
    relax with extremes""",
    "codes": f"""algorithm coded() {{
      step
      {CODED}
      let moved = mix(code, random_pairs) - decode(code)
      after async {{ weight += moved }}
    }}
    relax with coded""",
    "codes, ready": f"""algorithm coded() {{
      step
      {CODED}
      let moved = mix(code, ready_pairs(ring)) - decode(code)
      after async {{ weight += moved }}
    }}
    relax with coded""",
    "coded mean": """algorithm mean8() {
      step
      let own = weight
      let middle = mean(weight, compress = minmax(8, block = 64, rounding = stochastic), feedback = none)
      after async { weight += middle - own }
    }
    relax with mean8""",
}


# a ParameterDict sorts its names


LIBRARY = ("async_bytegrad", "adpsgd", "swarm", "swarm_8bit")
SPECS |= {name: (ROOT / "specs" / f"{name}.relax").read_text() for name in LIBRARY}


def first_weight(p: Parameter) -> np.ndarray[Any, Any]:
    drawn = np.random.default_rng(p.index).normal(size=p.elements)
    return drawn.astype(np.float64 if p.dtype == "f64" else np.float32)


def gradient(worker: int, iteration: int, p: Parameter) -> np.ndarray[Any, Any]:
    drawn = np.random.default_rng(1000 * worker + 10 * iteration + p.index).normal(size=p.elements)
    return drawn.astype(np.float64 if p.dtype == "f64" else np.float32)


def train(rank: int, workers: int, spec: str, path: str) -> tuple[list[list[Any]], int]:
    """Return the weights after each iteration, by parameter, and how many exchanges were applied."""
    import torch

    import relaxc

    model = torch.nn.ParameterDict(
        {p.name: torch.nn.Parameter(torch.from_numpy(first_weight(p)).reshape(p.shape)) for p in PARAMETERS}
    )
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    draw, seen = random.Random(rank), []
    tensors = [model[p.name] for p in PARAMETERS]
    store = torch.distributed.distributed_c10d._get_default_store()
    with relaxed.record(path):
        for iteration in itertools.count():
            if relaxed.stats()["applied"]:
                store.set("applied", "")
            if iteration >= ITERATIONS[rank]:  # training goes on until any worker has applied an exchange
                if store.check(["applied"]):
                    break
                time.sleep(0.05)  # keeps the record short
            made = [torch.from_numpy(gradient(rank, iteration, p)).reshape(p.shape) for p in PARAMETERS]
            optimizer.zero_grad()
            torch.autograd.backward(tensors, made)
            optimizer.step()
            seen.append([t.detach().numpy().ravel().copy() for t in tensors])
            time.sleep(0.006 * draw.random())
        applied = relaxed.stats()["applied"]
        relaxed.detach()
    return seen, applied


class Sgd:
    """The optimizer of torch, as a rule of the interpreter."""

    def step(self, worker: int, parameter: Parameter, weight: Any, grad: Any) -> Any:
        import torch

        tensor = torch.nn.Parameter(torch.from_numpy(weight.copy()))
        tensor.grad = torch.from_numpy(grad.copy())
        torch.optim.SGD([tensor], RATE).step()
        return tensor.detach().numpy()

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return RATE

    def state(self, worker: int, parameter: Parameter, name: str) -> Any:
        raise AssertionError(name)


@pytest.mark.parametrize(("name", "workers"), pairs(some_of(SPECS, "ready"), (3, 2, 4)))
def test_the_interpreter_repeats_a_record(pool: Pool, name: str, workers: int, tmp_path: Path) -> None:
    answers = pool.run(train, workers, SPECS[name], str(tmp_path))
    found, applied = zip(*answers, strict=True)
    assert sum(applied) >= 1
    program = to_program(pipeline.to_spec(Source("spec", SPECS[name]), {}))
    wanted = replay(
        program, PARAMETERS, workers, SEED, [first_weight(p) for p in PARAMETERS], Sgd,
        read_record(tmp_path, workers),
        lambda worker, iteration, _weights: [gradient(worker, iteration, p) for p in PARAMETERS],
        [len(weights) for weights in found],
    )  # fmt: skip
    for worker in range(workers):
        for iteration in range(len(found[worker])):
            for p in PARAMETERS:
                one, other = found[worker][iteration][p.index], wanted[worker][iteration][p.index]
                assert np.array_equal(one, other), f"worker {worker}, {p.name} after iteration {iteration}"
