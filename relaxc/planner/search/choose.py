"""Chooses the open settings of a spec: the codec of each `compress = auto`, and each `route = auto` (the default)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from relaxc.compiler.check.check import check
from relaxc.compiler.check.rewrite import (
    CODECS,
    Edits,
    clause_of,
    edited,
    open_codecs,
    open_routes,
    rewritten,
    statements_of,
)
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source
from relaxc.planner.search.candidates import Target, check_edits, compiled, compiled_if_valid
from relaxc.planner.search.ranking import Ranking, Row, efficiency_of, rank
from relaxc.resources import usable_cores
from relaxc.units import format_seconds

if TYPE_CHECKING:
    from relaxc.compiler.spec.spec import Cluster
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile


@dataclass(frozen=True)
class Selection:
    """The choices for one spec."""

    best: Row
    """`best.candidate` has the chosen codecs, and `best.routed` also has the chosen routes."""
    codecs: tuple[Ranking, ...]
    """The comparison of the codecs for each statement with `compress = auto`."""


def is_open(source: Source) -> bool:
    """Whether a spec leaves a codec or a route open. False for a spec with errors, which are reported elsewhere."""
    try:
        file = parse(source)
    except SpecError:
        return False
    return bool(open_codecs(file) or open_routes(file))


def cluster_of(source: Source, settings: Mapping[str, str]) -> Cluster | None:
    """Return the cluster of a spec that may leave codecs open. Raises SpecError."""
    file = parse(source)
    return check(edited(file, _edits(dict.fromkeys(open_codecs(file), CODECS[0]))), settings).cluster


def resolved(
    source: Source, settings: Mapping[str, str], name: str, profile: Profile, network: Network, workers: int,
    log: Callable[[str], None], cores: int | None = None,
) -> Source:  # fmt: skip
    """Return the spec with a codec and a route in place of each `auto`.

    Args:
        source: The spec.
        settings: The values of its params.
        name: The name of the plan.
        profile: The traced model.
        network: The links between the workers.
        workers: The number of workers.
        log: Takes lines that describe the choices.
        cores: The cores of each worker. The default is `cores_of(network)`.

    Raises:
        SpecError, ModelError: As `choose` does.
    """
    if not is_open(source):
        return source
    selection = choose(source, settings, name, Target(profile, network, workers, cores_of(network, cores)))
    for line in (*map(describe_codecs, selection.codecs), *describe_routes(selection.best)):
        log(line)
    return selection.best.routed.source


def cores_of(network: Network, given: int | None = None) -> int:
    """Return `given`, or else the cores that this process may use, divided by the workers of a node."""
    return given or max(1, usable_cores() // network.per_machine)


def choose(source: Source, settings: Mapping[str, str], name: str, target: Target) -> Selection:
    """Choose one codec and one route for each statement that leaves them open.

    Statements are decided in order. Until its turn, a statement has the codec that sends the fewest bytes. If the spec
    was not measured with every codec, the codecs are compared only by the time of an iteration.

    Raises:
        SpecError: If a statement accepts no codec.
        ModelError: RX0401, if no statement governs a parameter.
    """
    file = parse(source)
    numbers = open_codecs(file)
    if not numbers:
        alone = compiled(name, source, settings, target.workers)
        return Selection(rank([alone], target, by_iteration=True).pick, ())
    chosen = dict.fromkeys(numbers, _smallest_codec(source, numbers, settings, target.workers))
    rankings = []
    for number in numbers:
        texts = {codec: rewritten(file, _edits({**chosen, number: codec})) for codec in CODECS}
        attempts = [compiled_if_valid(codec, text, settings, target.workers) for codec, text in texts.items()]
        valid = [each for each in attempts if each is not None]
        # If no codec compiles, compile one of them again to raise its error.
        valid = valid or [compiled(chosen[number], texts[chosen[number]], settings, target.workers)]
        rankings.append(rank(valid, target, by_iteration=any(efficiency_of(each, target) is None for each in valid)))
        chosen[number] = rankings[-1].pick.name
    return Selection(rankings[-1].pick, tuple(rankings))


def _edits(codecs: Mapping[int, str]) -> Edits:
    return {number: {"compress": codec} for number, codec in codecs.items()}


def _smallest_codec(source: Source, numbers: list[int], settings: Mapping[str, str], workers: int) -> str:
    """Return the last of CODECS that all these statements accept. Raises SpecError if there is none."""
    errors = []
    for codec in reversed(CODECS):
        try:
            check_edits(source, _edits(dict.fromkeys(numbers, codec)), settings, workers)
        except SpecError as error:
            errors.append(error)
        else:
            return codec
    raise errors[0]


def describe_codecs(ranking: Ranking) -> str:
    """Describe the choice of one statement's codec in a line."""

    def described(row: Row) -> str:
        efficiency = "" if row.efficiency is None else f" at an efficiency of {row.efficiency.mean:.2f}"
        return f"{row.name} {format_seconds(row.iteration)}{efficiency}"

    caveat = "" if ranking.pick.efficiency else "; how these codecs affect the training of this spec was not measured"
    rows = ", ".join(map(described, ranking.rows))
    return f"compress = auto: {ranking.pick.name}; predicted iterations: {rows}{caveat}"


def describe_routes(row: Row) -> list[str]:
    """Return a line for each route that was chosen in place of the default."""
    seconds = format_seconds(row.iteration)
    before, after = parse(row.candidate.source), parse(row.routed.source)
    clauses = {
        n: clause_of(statements_of(after)[n], "route") for n in open_routes(before) if n not in open_routes(after)
    }
    return [
        f"route = auto: {clause.value.span.text} for statement {n + 1}; predicted iteration: {seconds}"
        for n, clause in clauses.items()
        if clause is not None
    ]
