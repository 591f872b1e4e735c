"""Which workers keep the residual of which elements."""

from __future__ import annotations

from dataclasses import dataclass

from relaxc.manifest import ExchangePlan
from relaxc.protocol.collectives.operations import Run
from relaxc.protocol.collectives.routes import gathers, kernels_of, route_of
from relaxc.protocol.ownership import shares
from relaxc.protocol.parameters import Parameter


@dataclass(frozen=True, slots=True)
class ResidualElements:
    """The elements of residuals that a worker keeps for one parameter."""

    worker: int
    """The number of elements of the worker's own residual: all elements of the parameter, or 0."""
    owner: tuple[int, int]
    """The range of elements [first, end) of the residual that the worker keeps as an owner."""


def residual_of(exchange: ExchangePlan, parameter: Parameter, workers: int, rank: int) -> ResidualElements:
    """The residuals that an exchange needs for a parameter."""
    if exchange.rank and exchange.feedback != "none":
        return ResidualElements(parameter.elements, (0, 0))
    if exchange.codec is None or exchange.feedback == "none":
        return ResidualElements(0, (0, 0))
    kernels = kernels_of(exchange.kind, exchange.route, exchange.feedback, exchange.encoded)
    as_worker = any(k.residual and not k.owner for k in kernels)
    as_owner = any(k.residual and k.owner for k in kernels)
    owned = shares(parameter.number, parameter.elements, exchange.codec.layout, workers)[rank]
    return ResidualElements(parameter.elements if as_worker else 0, owned if as_owner else (0, 0))


@dataclass(frozen=True, slots=True)
class ResidualShare:
    """A range of elements [first, end) whose residual is divided among `holders` workers."""

    first: int
    end: int
    holders: int


def residual_shares(
    exchange: ExchangePlan, parameter: Parameter, workers: int, rank: int
) -> list[ResidualShare] | None:
    """The ranges of a parameter whose residual this worker shares with others.

    None where each worker keeps the residual of all elements, or no worker keeps any.
    """
    if exchange.codec is None or gathers(exchange.kind, exchange.encoded, exchange.route):
        return None
    holders = _residual_holders(exchange, workers)
    if all(len(ranks) in (0, workers) for ranks in holders):
        return None
    owned = shares(parameter.number, parameter.elements, exchange.codec.layout, workers)
    return [
        ResidualShare(first, end, len(ranks))
        for (first, end), ranks in zip(owned, holders, strict=True)
        if rank in ranks
    ]


def _residual_holders(exchange: ExchangePlan, workers: int) -> list[set[int]]:
    """For each chunk, the ranks that encode it as workers and so keep its residual."""
    route = route_of(exchange.route)
    kernels = {k.name for k in route.kernels(exchange.feedback, exchange.kind) if k.residual and not k.owner}
    holders: list[set[int]] = [set() for _ in range(workers)]
    for rank in range(workers):
        for phase in route.phases(rank, workers):
            for operation in phase:
                if isinstance(operation, Run) and operation.kernel in kernels:
                    holders[operation.chunk].add(rank)
    return holders
