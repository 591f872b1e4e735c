"""Run the references of tests/specs/references/ on simulated workers, with the random numbers and settings of relaxc."""

import importlib
from collections.abc import Iterator
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from cases import short_or_full
from references.harness.team import STEPS, Given, Setup, setup, simulate
from verified_programs import to_program

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.ir.program import Assign, Encode, Every, Exchange, Let, Matrix, Program, flattened, subexpressions
from relaxc.compiler.numerics.codecs import chosen
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.matrix_functions import compute
from relaxc.plan.message_layout import Layout, chunk_ranges
from relaxc.plan.random_numbers import (
    ALL_RANKS,
    geometric,
    matrix_key,
    message_key,
    parameter_keys,
    shared_key,
    stagger_offset,
)
from relaxc.plan.topology.mixing import weights as mixing_weights

Weights = list[list[list[Any]]]
"""By worker, step and parameter."""


def reference(name: str) -> Any:
    return importlib.import_module(f"references.{name}")


def text_of(name: str) -> str:
    """The text of a spec with the settings of its reference."""
    settings = getattr(reference(name), "SETTINGS", {})
    if not settings:
        return name
    use, arguments = f"relax with {name}", ", ".join(f"{k} = {v}" for k, v in settings.items())
    assert shipped(name).count(use) == 1
    return shipped(name).replace(use, f"{use} {{ {arguments} }}")


def with_links(text: str, links: str, folder: Path) -> str:
    path = folder / "links.txt"
    path.write_text(links)
    return text.replace("LINKS", str(path))


def steps_for(settings: dict[str, Any]) -> int:
    """Return the number of steps to compare: in `make test` six periods (des_loc needs them), and at least 10.

    Algorithms with phases always run STEPS.
    """
    has_phases = {"warmup", "epoch", "start"} & settings.keys()
    return STEPS if has_phases else short_or_full(max(10, 6 * settings.get("period", 0) + 2), STEPS)


def simulated(spec: str, of: Any, settings: dict[str, Any], workers: int, steps: int = STEPS) -> Weights:
    program, what = program_of(spec), setup(of)
    return simulate(of, lambda number: given(program, workers, number, what), workers, settings, steps)


def close(found: Weights, wanted: Weights) -> None:
    """Check that weights agree to 1e-9, relative to the largest."""
    for rank, (mine, right) in enumerate(zip(found, wanted, strict=True)):
        for step, (weights, expected) in enumerate(zip(mine, right, strict=True)):
            for number, (a, b) in enumerate(zip(weights, expected, strict=True)):
                difference = np.abs(a - b.numpy()).max() / np.abs(b.numpy()).max()
                assert difference < 1e-9, f"rank {rank}, step {step}, parameter {number}: {difference}"


# --- inputs from relaxc


def program_of(spec: str) -> Program:
    return to_program(pipeline.to_spec(Source("spec", spec if " " in spec else shipped(spec)), {}))


def shipped(name: str) -> str:
    return (folder("specs") / f"{name}.relax").read_text()


def exchanges(program: Program) -> Iterator[Exchange | Encode]:
    for body in program.bodies:
        for statement in flattened(body.statements):
            if isinstance(statement, Let | Assign):
                yield from (e for e in subexpressions(statement.value) if isinstance(e, Exchange | Encode))


def given(program: Program, workers: int, number: int, of: Setup) -> Given:
    import torch

    found = list(exchanges(program))
    topology = next((e.topology for e in found if isinstance(e, Exchange) and e.topology is not None), None)
    codec, place = next(((e.codec, e.encoding_id) for e in found if e.codec is not None), (None, 0))
    blocks = [s.block for body in program.bodies for s in flattened(body.statements) if isinstance(s, Every)]
    elements = int(np.prod(of.shapes[number]))

    def matrix(round: int) -> Any:
        assert topology is not None
        full = torch.zeros(workers, workers, dtype=torch.float64)
        for i in range(workers):
            for j, weight in mixing_weights(topology, workers, round, SEED, i):
                full[i, j] = weight
        return full

    def uniforms(iteration: int, rank: int | None) -> Any:
        who, where = (ALL_RANKS, place + 1) if rank is None else (rank, place)
        return torch.from_numpy(uniform(message_key(SEED, iteration, where, who), number, elements))

    def places(iteration: int, block: int) -> list[int]:
        keys = parameter_keys(shared_key(SEED, iteration), number)
        numbers = np.arange(-(-elements // block), dtype=np.uint64)
        drawn = [int(n * block + place) for n, place in enumerate(chosen(numbers, keys, block))]
        return [place for place in drawn if place < elements]

    def normal(count: int) -> Any:
        initial = (e for body in program.bodies for state in body.states for e in subexpressions(state.initial))
        call = next(e for e in initial if isinstance(e, Matrix) and e.function == "random")
        values = torch.empty(count, 1, dtype=torch.float64)
        compute("random", [], values, matrix_key(SEED, 0, call.random_id, number))
        return values.flatten()

    return Given(
        matrix,
        uniforms,
        places,
        lambda count, mean: geometric(SEED, blocks[0], count, mean),
        lambda period: stagger_offset(sum(map(prod, of.shapes[:number])), sum(map(prod, of.shapes)), period),
        chunk_ranges(number, elements, codec.layout if codec else Layout(1, ()), workers),
        normal,
    )


def uniform(key: int, number: int, count: int) -> Any:
    """The plan's random numbers in [0, 1): Wellons' lowbias32 of the element's number under two keys."""
    key0, key1 = parameter_keys(key, number)

    def mix(h: Any) -> Any:
        h = (h ^ (h >> np.uint32(16))) * np.uint32(0x7FEB352D)
        h = (h ^ (h >> np.uint32(15))) * np.uint32(0x846CA68B)
        return h ^ (h >> np.uint32(16))

    with np.errstate(over="ignore"):
        bits = mix(mix(np.arange(count, dtype=np.uint32) ^ np.uint32(key0)) + np.uint32(key1))
    return (bits >> np.uint32(8)).astype(np.float64) / 2**24
