"""Lowers a spec without the checks of its program, for tests of single passes."""

from relaxc.compiler.ir.program import Program
from relaxc.compiler.lowering.expressions import Codecs
from relaxc.compiler.lowering.lower import lower_uses
from relaxc.compiler.spec.spec import Spec
from relaxc.compiler.syntax.diagnostics import Collector


def lower(spec: Spec) -> Program:
    """Return the program of `spec`. Raises SpecError with all errors in text order."""
    report = Collector()
    program = lower_uses(spec.uses, Codecs(report), report)
    report.finish()
    return program
