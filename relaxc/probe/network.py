"""Makes a network of measured times: a cost line for each link and codec, by least squares of relative errors."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

import numpy as np
from numpy.typing import NDArray

from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.probe.pairs import Pair, same_machine


@dataclass(frozen=True, slots=True)
class Fit:
    """`line` approximates measured times. `error` is the root mean square of the relative differences."""

    line: LinearCost
    error: float


def fit(times: Mapping[int, float]) -> Fit:
    """The line fixed + each * size that is nearest to `times`, which are seconds by size. Neither part is below 0.

    Differences are relative, because a microsecond matters for a short message and not for a long one.
    """
    sizes, seconds = (np.array(list(values), float) for values in (times.keys(), times.values()))
    relative = np.stack([1 / seconds, sizes / seconds], axis=1)  # the error is relative @ (fixed, each) - 1
    (fixed, each), _, rank, _ = np.linalg.lstsq(relative, np.ones(len(times)))
    if fixed < 0 or rank < 2:  # rank 1: all sizes are equal
        fixed, each = 0.0, _one_term(relative[:, 1])
    elif each < 0:
        fixed, each = _one_term(relative[:, 0]), 0.0
    line = LinearCost(float(fixed), float(each))
    return Fit(line, error(line, times))


def _one_term(column: NDArray[np.float64]) -> float:
    return float(np.linalg.lstsq(column[:, None], np.ones(len(column)))[0][0])


def error(line: LinearCost, times: Mapping[int, float]) -> float:
    return math.sqrt(sum((line.at(size) / time - 1) ** 2 for size, time in times.items()) / len(times))


DIFFERS = 1.25
"""A pair gets its own line if a message of MESSAGE bytes takes 1.25 times as long as on other links, or 1 / 1.25. The
errors of both fits are added."""
MESSAGE = 1 << 18

Times = Mapping[int, float]


@dataclass(frozen=True)
class Measured:
    """All measured times: seconds by bytes, or by elements for codecs.

    `reduce` are all-reduces, and `wire` the processor time of messages. `codings` has (encode, decode) of each codec,
    for each worker. `copies` are between a device and its host, for each worker that offloads.
    """

    workers: int
    per_machine: int
    pairs: Mapping[Pair, Times]
    reduce: Times
    wire: Times
    codings: Sequence[Mapping[str, tuple[Times, Times]]]
    loss: float = 0.0
    connections: Mapping[int, float] = field(default_factory=dict)
    copies: Sequence[Times] = ()


@dataclass(frozen=True)
class MeasuredNetwork:
    """The network, and the fit of each link and codec by its name."""

    network: Network
    fits: Mapping[str, Fit]


def assemble(measured: Measured) -> MeasuredNetwork:
    """Make a network of measured times. Links of one kind, and workers, are summarized by their medians."""
    across = {pair: t for pair, t in measured.pairs.items() if not same_machine(pair, measured.per_machine)}
    within = {pair: t for pair, t in measured.pairs.items() if pair not in across}
    inner = fit(medians(within.values())) if within else None
    link = fit(medians(across.values())) if across else inner
    assert link is not None, "a single worker has no link"
    fits = {"link": link} | ({"link within a node": inner} if inner is not None and across else {})
    pairs = _exceptions(across, link) | _exceptions(within, inner or link)
    fits |= {f"link {s} to {r}": link_fit for (s, r), link_fit in pairs.items()}
    reduce = fit(measured.reduce)
    fits["all-reduce"] = reduce
    fits["processor time of a message"] = wire = fit(measured.wire)
    codings = {}
    for text in measured.codings[0]:
        encode, decode = (fit(medians([worker[text][i] for worker in measured.codings])) for i in (0, 1))
        fits |= {f"encode {text}": encode, f"decode {text}": decode}
        codings[text] = CodecCost(encode.line, decode.line)
    copy = fit(medians(measured.copies)) if measured.copies else None
    fits |= {} if copy is None else {"copy for offload": copy}
    lines = {pair: link_fit.line for pair, link_fit in pairs.items()}
    within_node = inner.line if inner is not None and measured.per_machine > 1 else None
    network = Network(
        link.line,
        measured.workers,
        measured.per_machine,
        within_node,
        lines,
        reduce.line,
        codings,
        wire=wire.line,
        loss=measured.loss,
        connections=measured.connections,
        offload=None if copy is None else copy.line,
    )
    return MeasuredNetwork(network, fits)


def medians(times: Iterable[Times]) -> dict[int, float]:
    """The median time of each size that was measured everywhere."""
    measurements = list(times)
    sizes = set.intersection(*(set(each) for each in measurements))
    return {size: median(each[size] for each in measurements) for size in sorted(sizes)}


def _exceptions(pairs: Mapping[Pair, Times], usual: Fit) -> dict[Pair, Fit]:
    """The fits of the links that differ from `usual`."""
    exceptions = {}
    for pair, times in pairs.items():
        own = fit(times)
        ratio = own.line.at(MESSAGE) / usual.line.at(MESSAGE)
        if max(ratio, 1 / ratio) > DIFFERS + own.error + usual.error:
            exceptions[pair] = own
    return exceptions
