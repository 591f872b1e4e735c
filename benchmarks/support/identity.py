"""Describes what a spec computes, so that a saved run is repeated only if its program has changed."""

import hashlib
from dataclasses import fields, is_dataclass, replace
from functools import cache

import relaxc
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
    flattened,
    subexpressions,
)
from relaxc.plan.random_numbers import stagger_offset
from relaxc.plan.routes import route_for
from relaxc.plan.topology.registry import rows
from relaxc.predict.cost_model import CANDIDATES

ROUNDS = 4
"""Rounds of a topology that go into the hash of a result."""
AUTOMATIC = "relaxc run"
"""The name for automatic mode in place of a spec. Its fingerprint covers all default plans."""


def fingerprint(spec: str) -> str:
    """Return a hash of what a spec computes on 4 workers, with its algorithms and codecs. Comments don't count."""
    specs = [candidate.spec for candidate in CANDIDATES] if spec == AUTOMATIC else [spec]
    return hashlib.sha256("".join(identity(each, workers=4) for each in specs).encode()).hexdigest()[:12]


def compiled(name: str) -> relaxc.Plan:
    return relaxc.compile(name)


@cache
def program_of(name: str) -> Program:
    return pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(name), {})).program


@cache
def identity(text: str, workers: int) -> str:
    """Return a text with all that a result depends on: the program, its codecs, neighbours and stagger offsets.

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
    if any(isinstance(s, Every) and s.how == "staggered" for b in program.bodies for s in flattened(b.statements)):
        printed += str([stagger_offset(before, total=8, period=4) for before in range(8)])  # any fixed sample
    return f"{printed}{values_of(tuple(codecs))}{neighbours}"


def on_routes(statements: tuple[Statement, ...], workers: int) -> tuple[Statement, ...]:
    """Return the statements with the routes that their exchanges take among `workers`."""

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
    """Return the fields of nested dataclasses as tuples."""
    if is_dataclass(value):
        return tuple(values_of(getattr(value, f.name)) for f in fields(value) if f.repr)
    return tuple(map(values_of, value)) if isinstance(value, tuple) else value
