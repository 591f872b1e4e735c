"""Makes the program of a spec for tests that look at it or interpret it."""

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Program
from relaxc.compiler.ir.verifier import verify
from relaxc.compiler.spec.spec import Spec


def to_program(spec: Spec) -> Program:
    """Return the program of a spec, with its invariants verified."""
    return verify(pipeline.to_checked(spec).program)
