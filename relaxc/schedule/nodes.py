"""Fills in the local size, the number of workers on a node, where a plan leaves it open."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from relaxc.manifest import BodyPlan, ExchangePlan, Manifest, ProgramPlan
from relaxc.protocol.collectives.routes import route_of, route_with_local_size
from relaxc.protocol.topology.registry import topology_with_local_size
from relaxc.protocol.topology.topology import from_plain, to_plain


def manifest_with_local_size(manifest: Manifest, local_size: int) -> Manifest:
    return replace(manifest, bodies=tuple(_body(body, local_size) for body in manifest.bodies))


def _body(body: BodyPlan, local_size: int) -> BodyPlan:
    gradient, program = body.gradient, body.program
    if gradient is not None:
        gradient = replace(gradient, exchange=exchange_with_local_size(gradient.exchange, local_size))
    return replace(body, gradient=gradient, program=None if program is None else _program(program, local_size))


def _program(program: ProgramPlan, local_size: int) -> ProgramPlan:
    return replace(
        program,
        transfers=tuple(
            replace(t, exchange=exchange_with_local_size(t.exchange, local_size)) for t in program.transfers
        ),
        self_weights={name: (_topology(t, local_size), block) for name, (t, block) in program.self_weights.items()},
    )


def exchange_with_local_size(exchange: ExchangePlan, local_size: int) -> ExchangePlan:
    topology = None if exchange.topology is None else _topology(exchange.topology, local_size)
    return replace(exchange, route=route_with_local_size(exchange.route, local_size), topology=topology)


def _topology(plain: Any, local_size: int) -> Any:
    topology = from_plain(plain)
    complete = topology_with_local_size(topology, local_size)
    return plain if complete == topology else to_plain(complete)


def local_sizes_of(manifest: Manifest) -> list[int]:
    """The local size in each hierarchical mean or sum."""
    routes = [route_of(e.route) for body in manifest.bodies for e in body.exchanges if e.route]
    return [route.local_size for route in routes if route.name == "hierarchy"]
