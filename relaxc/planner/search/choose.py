"""Chooses what a spec leaves open, for a model, a network and a number of workers.

A spec leaves open the codec of each `compress = auto`, and the route where none is written. Every candidate is the text
of a complete spec. It has one codec and one route for each statement.
The buckets of each candidate are optimized and its iteration
is predicted.

The fastest candidate is chosen, with two exceptions. A codec keeps its default route unless another one makes the
iteration shorter by a few percent; routes that round more often are not considered. Of codecs that are about equally
fast, the one with the smallest compression error is chosen.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from relaxc.compiler.check.check import check
from relaxc.compiler.check.rewrite import CODECS, Alternative, OpenChoice, open_statements, with_codec
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source
from relaxc.planner.search.candidates import CandidatePlans, Choices, Target

if TYPE_CHECKING:
    from relaxc.compiler.spec.spec import Cluster
    from relaxc.compiler.syntax.tree import File
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile

SAME_SPEED = 0.01
"""Iterations that are longer than the fastest by at most this share count as equally fast."""
MIN_GAIN = 0.03
"""The share of the iteration that another route has to save."""


@dataclass(frozen=True)
class Candidate:
    """A complete spec with its predicted iteration."""

    name: str
    """The codec."""
    source: Source
    seconds: float
    routes: tuple[tuple[str, int], ...] = ()
    """The number of parameters on each route that is not the default."""
    default_route_seconds: float = 0.0
    """The predicted iteration on default routes only."""


@dataclass(frozen=True)
class Selection:
    best: Candidate
    candidates: tuple[Candidate, ...]
    """All candidates, by ascending compression error."""


def is_open(source: Source) -> bool:
    """Whether a spec leaves a codec or a route open. False for a spec with errors, which are reported elsewhere."""
    return bool(_open_choices(source))


def has_open_codec(source: Source) -> bool:
    return any(choice.codec for choice in _open_choices(source).values())


def _open_choices(source: Source) -> dict[int, OpenChoice]:
    try:
        return open_statements(parse(source))
    except SpecError:
        return {}


def cluster_of(source: Source, settings: Mapping[str, str]) -> Cluster | None:
    """The cluster of a spec that leaves something open. Raise SpecError."""
    return check(with_codec(parse(source), CODECS[0]), settings).cluster


def resolved(
    source: Source, settings: Mapping[str, str], name: str, profile: Profile,
    target_of: Callable[[Cluster | None], tuple[Network, int] | None], log: Callable[[str], None],
    cores: int | None = None,
) -> Source:  # fmt: skip
    """Return the spec with a choice for all that it leaves open.

    `target_of` takes the cluster that the spec describes and returns the network and the number of workers; where it
    returns None, or nothing is open, the spec is returned unchanged. `log` takes lines that describe the comparison.
    `cores` is the number of cores of each worker; the default is `cores_of(network)`.

    Raise what `choose` raises.
    """
    target = target_of(cluster_of(source, settings)) if is_open(source) else None
    if target is None:
        return source
    network, workers = target
    selection = choose(source, settings, name, Target(profile, network, workers, cores_of(network, cores)))
    for line in describe(selection):
        log(line)
    return selection.best.source


def cores_of(network: Network, given: int | None = None) -> int:
    """The cores of each worker: `given`, or else its share of the cores that this process may use."""
    return given or max(1, len(os.sched_getaffinity(0)) // network.per_machine)


def describe(selection: Selection) -> list[str]:
    """Describe the choice of codec and the choice of route, each in one line."""
    from relaxc.units import format_seconds

    best, lines = selection.best, []
    if len(selection.candidates) > 1:
        times = ", ".join(f"{c.name} {format_seconds(c.seconds)}" for c in selection.candidates)
        fastest = min(candidate.seconds for candidate in selection.candidates)
        reason = f" has the smallest error of those within {SAME_SPEED:.0%} of the fastest"
        chosen = best.name if best.seconds == fastest else f"{best.name}, which{reason}"
        lines.append(f"compress = auto: {chosen}; predicted iterations: {times}")
    if best.routes:
        routes = ", ".join(f"{route} for {count} parameter{'s' if count > 1 else ''}" for route, count in best.routes)
        times = f"{format_seconds(best.seconds)}, {format_seconds(best.default_route_seconds)} on the default route"
        lines.append(f"route = auto: {routes}; predicted iteration: {times}")
    return lines


def choose(source: Source, settings: Mapping[str, str], name: str, target: Target) -> Selection:
    """Compare all candidates of a spec and select the best.

    Raise SpecError where a statement accepts no codec, ModelError (RX0401) where no statement governs a parameter.
    """
    return _Search(parse(source), settings, name, target).run()


class _Search:
    """`Alternative` is one codec and route of a statement. `Choices` has the alternatives of all open statements."""

    def __init__(self, file: File, settings: Mapping[str, str], name: str, target: Target) -> None:
        self._open, self._target = open_statements(file), target
        self._plans = CandidatePlans(file, settings, name, target)

    def run(self) -> Selection:
        uniform = self._uniform()
        alternatives = {number: list(dict.fromkeys(self._alternatives(number, uniform))) for number in self._open}
        candidates = [self._one_codec(codec, choices, alternatives) for codec, choices in uniform.items()]
        fastest = min(candidate.seconds for candidate in candidates)
        best = next(candidate for candidate in candidates if candidate.seconds <= fastest * (1 + SAME_SPEED))
        return Selection(best, tuple(candidates))

    def _uniform(self) -> dict[str | None, Choices]:
        """For each codec that all open statements accept, the choice of this codec on its default route.

        Raise SpecError where no codec is accepted.
        """
        codecs: Sequence[str | None] = CODECS if any(o.codec for o in self._open.values()) else (None,)
        uniform: dict[str | None, Choices] = {}
        for codec in codecs:
            choices: Choices = {n: {Alternative(codec if o.codec else None): ()} for n, o in self._open.items()}
            try:
                self._plans.check(codec)
            except SpecError:
                if codec == codecs[-1] and not uniform:
                    raise
            else:
                uniform[codec] = choices
        return uniform

    # --- one statement

    def _alternatives(self, number: int, uniform: Mapping[str | None, Choices]) -> Iterator[Alternative]:
        """The codecs and routes that a statement accepts. The default route of each codec comes first."""
        for choices in uniform.values():
            (default,) = choices[number]
            yield default
            if self._open[number].route:
                routed = (replace(default, route=route) for route in self._other_routes(choices, number))
                yield from (a for a in routed if self._compiles({**choices, number: {a: ()}}))

    def _other_routes(self, choices: Choices, number: int) -> list[str]:
        """The routes besides the default that all exchanges of a statement can take."""
        from relaxc.schedule.routes import other_routes

        workers, inner = self._target.workers, self._target.network.per_machine
        routes = [other_routes(exchange, workers, inner) for exchange in self._plans.exchanges(choices, number)]
        return [route for route in routes[0] if all(route in others for others in routes)] if routes else []

    def _compiles(self, choices: Choices) -> bool:
        try:
            self._plans.manifest(choices)
        except SpecError:
            return False
        return True

    # --- candidates

    def _one_codec(
        self, codec: str | None, default: Choices, alternatives: Mapping[int, Sequence[Alternative]]
    ) -> Candidate:
        """The best candidate with this codec: on default routes, or on others that save enough."""
        routes = {n: [a for a in of_statement if a.codec in (codec, None)] for n, of_statement in alternatives.items()}
        return self._greedy_search(codec or "unchanged", default, lambda choices: _with_other_route(choices, routes))

    def _greedy_search(
        self, name: str, default: Choices, neighbours: Callable[[Choices], Iterator[Choices]]
    ) -> Candidate:
        """Start from `default` and go to a neighbour as long as that saves enough."""
        best = start = self._candidate(name, default)
        current: Choices | None = default
        while current is not None:
            candidates = [(choices, self._candidate(name, choices)) for choices in neighbours(current)]
            position = _first_worthwhile(best.seconds, [candidate.seconds for _, candidate in candidates])
            current, best = (None, best) if position is None else candidates[position]
        return replace(best, default_route_seconds=start.seconds)

    def _candidate(self, name: str, choices: Choices) -> Candidate:
        from relaxc.planner.search.bucket_fit import fitted

        target, manifest = self._target, self._plans.manifest(choices)
        seconds = fitted(manifest, target.profile, target.network, target.workers, target.cores).timeline.iteration
        routes = Counter(a.route for a, _ in self._plans.choices_by_parameter(choices) if a.route is not None)
        return Candidate(name, self._plans.text(choices), seconds, tuple(sorted(routes.items())), seconds)


def _with_other_route(choices: Choices, alternatives: Mapping[int, Sequence[Alternative]]) -> Iterator[Choices]:
    """Change the route of one whole statement."""
    for number, of_statement in alternatives.items():
        yield from ({**choices, number: {a: ()}} for a in of_statement if a.route is not None)


def _first_worthwhile(seconds: float, others: Sequence[float]) -> int | None:
    """The first of `others` that is about as fast as the fastest of them; None where that saves too little."""
    fastest = min(others, default=seconds)
    if fastest >= seconds * (1 - MIN_GAIN):
        return None
    limit = min(fastest * (1 + SAME_SPEED), seconds * (1 - MIN_GAIN))
    return next(number for number, each in enumerate(others) if each <= limit)
