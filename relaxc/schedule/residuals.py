"""Which workers keep the residual of which elements."""

from __future__ import annotations

from dataclasses import dataclass

from relaxc.manifest import ExchangePlan
from relaxc.protocol.collectives.routes import kernels_of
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
