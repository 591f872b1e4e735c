"""The saved results of the library benchmark, one line of JSON for each run.

A result has a hash of the spec's program and of the task's settings, so only runs that changed are repeated.
"""

import hashlib
from dataclasses import asdict, fields, is_dataclass, replace
from functools import cache
from pathlib import Path

from benchmarks.convergence.library.tasks import OTHER_RATES, TASKS
from benchmarks.convergence.library.training import ACCUMULATION, ALONE, DDP, Outcome, Run, train
from benchmarks.support.results import Results, Row
from relaxc.compiler import pipeline
from relaxc.compiler.ir.printer import print_program
from relaxc.compiler.ir.program import (
    Assign,
    Encode,
    Every,
    Exchange,
    Let,
    PhaseBlock,
    Program,
    Statement,
    expressions,
    subexpressions,
)
from relaxc.plan.routes import route_for
from relaxc.plan.topology.registry import rows

FOLDER = Path(__file__).parent
RESULTS = Results(FOLDER / "results.jsonl")
ROUNDS = 4
"""Rounds of a topology that go into the hash of a result."""


def spec_of(run: Run) -> str:
    """The spec of a run as `relaxc.compile` takes it."""
    return DDP if run.spec in (ALONE, ACCUMULATION) else run.spec


@cache
def program_of(text: str) -> Program:
    return pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(text), {})).program


@cache
def identity(text: str, workers: int) -> str:
    """A text with all that the result depends on: the program, its codecs, and the neighbours with their weights.

    It names no class or field of relaxc, so that results stay valid when these are renamed.
    """
    bodies = (replace(body, statements=on_routes(body.statements, workers)) for body in program_of(text).bodies)
    program = Program(tuple(bodies))
    parts = [e for b in program.bodies for value in expressions(b.statements) for e in subexpressions(value)]
    codecs = dict.fromkeys(e.codec for e in parts if isinstance(e, Encode | Exchange) and e.codec)
    codecs |= dict.fromkeys(f.wire.values for codec in codecs for f in codec.layout.fields if f.wire.values)
    topologies = dict.fromkeys(e.topology for e in parts if isinstance(e, Exchange) and e.topology)
    neighbours = [rows(topology, workers, round, 0) for topology in topologies for round in range(ROUNDS)]
    printed = print_program(program)
    if workers > 2:  # the route and the feedback that `auto` stands for
        printed = printed.replace("route = auto", "route = all").replace("feedback = auto", "feedback = both")
    return f"{printed}{values_of(tuple(codecs))}{neighbours}"


def on_routes(statements: tuple[Statement, ...], workers: int) -> tuple[Statement, ...]:
    """The statements with the routes that their exchanges take among `workers`."""

    def closed(s: Statement) -> Statement:
        if isinstance(s, Every | PhaseBlock):
            return replace(s, body=on_routes(s.body, workers))
        if isinstance(s, Let | Assign) and isinstance(e := s.value, Exchange):
            return replace(
                s, value=replace(e, route=route_for(e.route, e.has_open_route, workers), has_open_route=False)
            )
        return s

    return tuple(map(closed, statements))


def values_of(value: object) -> object:
    """The fields of nested dataclasses as tuples."""
    if is_dataclass(value):
        return tuple(values_of(getattr(value, f.name)) for f in fields(value) if f.repr)
    return tuple(map(values_of, value)) if isinstance(value, tuple) else value


def hash_of(run: Run) -> str:
    """A hash of the program and of the task's settings. After a change to a model or its data, delete the results."""
    task = TASKS[run.task]
    inputs = (
        f"{identity(spec_of(run), run.workers)}{task.rate, task.batch, task.clips}{OTHER_RATES.get(run.optimizer, '')}"
    )
    return hashlib.sha256(inputs.encode()).hexdigest()[:12]


def saved(wanted: list[Run]) -> dict[Run, Outcome]:
    """The outcomes of the wanted runs that have a current result."""
    known = {_key_of_row(row): Outcome(row["loss"], row["bytes_per_step"]) for row in RESULTS.rows()}
    return {run: known[key] for run in wanted if (key := _key(run, hash_of(run))) in known}


def _key_of_row(row: Row) -> tuple[Run, str]:
    return _key(Run(**{f.name: row[f.name] for f in fields(Run)}), row["hash"])


def _key(run: Run, hash_: str) -> tuple[Run, str]:
    """Specs with the same program share their results."""
    return run if run.spec == ALONE else replace(run, spec=""), hash_


def measure(run: Run) -> Row:
    """Train, and save the result at once, so that an interrupted benchmark loses no finished run."""
    return RESULTS.measure(lambda: asdict(train(run, spec_of(run))), **asdict(run), hash=hash_of(run))


def keep_only(wanted: list[Run]) -> None:
    """Delete all results except the current results of the wanted runs."""
    keys = {_key(run, hash_of(run)) for run in wanted}
    RESULTS.forget(lambda row: _key_of_row(row) not in keys)
