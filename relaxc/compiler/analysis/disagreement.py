"""Warn where replicas don't reach consensus.

A difference between workers can be split into the eigenvectors of the mixing matrix W. It dies out if each eigenvalue
other than 1 is above a bound that follows from the algorithm (stability.py): -1 for a plain mix, -1/3 for the
corrections of D2, 1 - 2 / gamma for steps of gamma towards the mix. RX0370 reports a W with a smaller eigenvalue.

The bound holds for a W that is symmetric and the same in every round, so RX0375 reports other ones. For example D2 over
random pairs diverges, by 4 to 9 % a round, although each round's W is above the bound; over lazy pairs it converges.

RX0369 reports compression errors that stay in the weights although they are not zero on average.
"""

from __future__ import annotations

from relaxc.compiler.analysis.stability import (
    MIDDLE,
    Stability,
    accumulated_error,
    min_stable_eigenvalue,
    mixing_topology,
    stability,
)
from relaxc.compiler.analysis.typed_body import TypedBody, span_of
from relaxc.compiler.ir.program import Decode, Encode, Exchange, Read
from relaxc.compiler.syntax.collector import Collector
from relaxc.compiler.syntax.diagnostics import Diagnostic
from relaxc.compiler.syntax.source import Span
from relaxc.kinds import ExchangeKind
from relaxc.protocol.topology.registry import changes, directed, max_laplacian_eigenvalue
from relaxc.protocol.topology.spectrum import EIGENVALUE_TOLERANCE
from relaxc.protocol.topology.topology import Topology

LAZY_PAIRS = 0.5
"""The largest eigenvalue of I - W for lazy pairs."""


def check_consensus(typed: TypedBody, report: Collector) -> None:
    _check_errors_accumulate(typed, report)
    topology = mixing_topology(typed.body)
    bound = min_stable_eigenvalue(typed.body) if topology is not None and _mixes_weights(typed) else None
    if topology is None or bound is None or bound <= -1:
        return
    span = span_of_mix(typed, topology)
    if bound == 1:
        _report_no_consensus(typed, span, report)
    elif directed(topology) or (changes(topology) and max_laplacian_eigenvalue(topology) > LAZY_PAIRS):
        report.warn("RX0375", f"replicas may diverge over {topology}", span,
                    "corrections for the neighbours of one round don't fit the next round"
                    if changes(topology) else "its mixing matrix is not symmetric",
                    "use a topology that never changes and whose links go both ways, such as lazy(ring)")  # fmt: skip
    else:
        _check_smallest_eigenvalue(typed, topology, bound, report)


def _check_smallest_eigenvalue(typed: TypedBody, topology: Topology, bound: float, report: Collector) -> None:
    """Compare the bound with the smallest eigenvalue that the topology has for any number of workers."""
    smallest = 1 - max_laplacian_eigenvalue(topology)
    if smallest < bound + EIGENVALUE_TOLERANCE:
        label = f"W needs eigenvalues above {bound:.3g}, and {topology} can have one as small as {smallest:.3g}"
        report.warn("RX0370", f"replicas may never reach consensus over {topology}", span_of_mix(typed, topology),
                    label, help_for(topology, bound))  # fmt: skip


def warnings_for_any_number(typed: TypedBody) -> tuple[Diagnostic, ...]:
    """The warnings that worker_counts.py replaces by exact ones, when the number of workers is known."""
    report = Collector()
    topology, bound = mixing_topology(typed.body), min_stable_eigenvalue(typed.body)
    if topology is not None and bound is not None and not changes(topology):
        _check_smallest_eigenvalue(typed, topology, bound, report)
    return report.finish()


def _mixes_weights(typed: TypedBody) -> bool:
    """Mixed gradients are reported by mixing.py (RX0332)."""
    return any("weight" in typed.names_behind(e.value) for e in typed.exchanges() if e.kind == ExchangeKind.MIX)


def _report_no_consensus(typed: TypedBody, span: Span, report: Collector) -> None:
    help_ = "move towards the mix by a factor between 0 and 1: weight += 0.4 * (mix - own)"
    if stability(typed.body, MIDDLE) is Stability.GROWS:
        report.error("RX0370", "replicas diverge for any number of workers", span, "the mix drives them apart", help_)
    else:
        report.warn("RX0370", "replicas never reach consensus, for any number of workers", span,
                    "the mix doesn't bring them together", help_)  # fmt: skip


def help_for(topology: Topology, bound: float) -> str:
    """Suggest a lazy topology if its eigenvalues, which are half way to 1, are above the bound."""
    smallest = 1 - max_laplacian_eigenvalue(topology) / 2
    smaller = "move by a smaller factor"
    return f"use lazy({topology}), or {smaller}" if smallest > bound + EIGENVALUE_TOLERANCE else smaller


def span_of_mix(typed: TypedBody, topology: Topology) -> Span:
    return next(span_of(e) for e in typed.exchanges() if e.topology == topology)


def _check_errors_accumulate(typed: TypedBody, report: Collector) -> None:
    """Check the messages that their sender decodes, too. The others are reported by encodings.py (RX0331)."""
    parts = list(typed.expressions())
    decoded = {e.message.name for e in parts if isinstance(e, Decode) and isinstance(e.message, Read)}
    sent = {e.value.name for e in parts if isinstance(e, Exchange) and isinstance(e.value, Read)}
    for let in typed.lets.values():
        encode = let.value
        if not isinstance(encode, Encode) or not encode.codec.biased or let.name not in decoded & sent:
            continue
        if share := accumulated_error(typed.body, encode):
            report.warn("RX0369", f"compression errors of {encode.codec.text} add up in the weights", span_of(let),
                        f"they are not zero on average, and {share:.0%} of each one stays",
                        "use a codec that rounds at random, such as qsgd(8) or minmax(8, rounding = stochastic), or "
                        "keep the error in a state")  # fmt: skip
