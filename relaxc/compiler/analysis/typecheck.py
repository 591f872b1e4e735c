"""Spec -> CheckedProgram: lower a spec, check every body, and summarize it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from relaxc.compiler.analysis.asynchronous import check_asynchronous
from relaxc.compiler.analysis.control_flow import check_order, check_periods
from relaxc.compiler.analysis.disagreement import check_consensus
from relaxc.compiler.analysis.encodings import check_encodings, check_low_rank
from relaxc.compiler.analysis.mixing import check_asynchronous_sums, check_mixing, check_pushes
from relaxc.compiler.analysis.result import check_result
from relaxc.compiler.analysis.staleness import check_delays
from relaxc.compiler.analysis.summary import BodySummary, summarize
from relaxc.compiler.analysis.typed_body import TypedBody, type_body
from relaxc.compiler.ir.program import Body, Program
from relaxc.compiler.lowering.expressions import Codecs
from relaxc.compiler.lowering.lower import lower_uses
from relaxc.compiler.spec.spec import Spec, Use
from relaxc.compiler.syntax.collector import Collector
from relaxc.compiler.syntax.diagnostics import Diagnostic

CHECKS = (
    check_order, check_periods, check_encodings, check_delays, check_asynchronous, check_mixing,
    check_asynchronous_sums, check_pushes, check_low_rank, check_result,
)  # fmt: skip


@dataclass(frozen=True)
class CheckedProgram:
    spec: Spec
    program: Program
    facts: tuple[BodySummary, ...]
    """One for each body of the program."""
    warnings: tuple[Diagnostic, ...]
    """The warnings about the program and about its spec."""


def check_program(spec: Spec) -> CheckedProgram:
    """Lower `spec` and check each use of an algorithm. Algorithms and codecs that the file defines but doesn't use are
    checked with their default arguments.

    Raises SpecError with all errors in text order. Bodies are checked only if lowering has found no error.
    """
    report = Collector(warnings=list(spec.warnings))
    program = lower_uses(spec.uses, report)
    unused = lower_uses(spec.unused, report)
    codecs = Codecs(report)
    for codec in spec.codec_uses:
        codecs.lowered(codec)
    report.errors = _without_repetitions(report.errors)
    report.finish()
    for use, body in zip((*spec.uses, *spec.unused), (*program.bodies, *unused.bodies), strict=True):
        with report.with_notes(_origin(use)):
            check_body(body, report)
    report.errors, report.warnings = _without_repetitions(report.errors), _without_repetitions(report.warnings)
    return CheckedProgram(spec, program, tuple(summarize(body) for body in program.bodies), report.finish())


def check_body(body: Body, report: Collector) -> TypedBody:
    """Report all errors and warnings of one body."""
    typed, errors = type_body(body), report.error_count
    for check in CHECKS:
        check(typed, report)
    if report.error_count == errors:
        check_consensus(typed, report)
    return typed


def _origin(use: Use) -> tuple[str, ...]:
    """A note that names the file of the algorithm, if it isn't the user's own."""
    if use.definition.span.source is use.span.source:
        return ()
    return (f"in {use.definition.span.source.name}",)


def _without_repetitions(diagnostics: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Two uses of one algorithm have the same mistakes."""
    return list(dict.fromkeys(diagnostics))
