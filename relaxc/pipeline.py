"""The steps of the compiler, from a spec to its program and manifest.

    text -> Source -> Spec -> CheckedProgram -> Paths -> Manifest

`read_spec` finds the text, `to_spec` parses and checks it, `to_checked` makes its program and types it, `to_paths`
makes straight-line code of the program, and relaxc/plan_builder.py generates and compiles the kernels. Errors in the
text are SpecErrors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from relaxc.compiler.analysis.typecheck import CheckedProgram, check_program
from relaxc.compiler.check.check import check
from relaxc.compiler.ir.program import Program
from relaxc.compiler.spec.spec import Spec
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source

if TYPE_CHECKING:
    from relaxc.compiler.ir.paths import Paths
    from relaxc.manifest import Manifest


def read_spec(name: str) -> Source:
    """The spec in the file `name`, or the spec of the library with this name.

    Raises RelaxError (RX0112) for a name that neither has, with the most similar one of the library, OSError if a file
    can't be read, ValueError if it is not text.
    """
    from relaxc.resources import folder, spec_path

    path = spec_path(name)
    if name.isidentifier() and not path.exists():
        from relaxc.compiler.syntax.collector import did_you_mean
        from relaxc.errors import RelaxError

        message = f"there is no file {name!r}, and the library has no spec of that name"
        advice = did_you_mean(name, [shipped.stem for shipped in folder("specs").glob("*.relax")])
        raise RelaxError("RX0112", message, advice or "`relaxc specs` lists the library")
    return Source.read(path)


def to_spec(source: Source, settings: Mapping[str, str]) -> Spec:
    """Parse and check a spec. `settings` replace the values of its params.

    Raises SpecError with all mistakes of the first stage that finds one.
    """
    return check(parse(source), settings)


def to_checked(spec: Spec) -> CheckedProgram:
    """The program of a spec with its types, and the warnings about it. Raises SpecError if it can't work."""
    return check_program(spec)


def with_worker_counts(checked: CheckedProgram, workers: Sequence[int]) -> CheckedProgram:
    """`checked` with the warnings that apply to these numbers of workers.

    Raises SpecError if the program can't run on one of them.
    """
    from dataclasses import replace

    from relaxc.compiler.analysis.worker_counts import check_worker_counts, superseded_warnings

    superseded = {(w.code, w.message) for w in superseded_warnings(checked.program)} if workers else set()
    others = (w for w in checked.warnings if (w.code, w.message) not in superseded)
    return replace(checked, warnings=(*others, *check_worker_counts(checked.program, workers)))


def to_program(spec: Spec) -> Program:
    """The program of a spec, with its invariants verified."""
    from relaxc.compiler.ir.verifier import verify

    return verify(to_checked(spec).program)


def to_paths(program: Program) -> Paths:
    """Straight-line code for each combination of blocks. Raises SpecError if there are too many combinations."""
    from relaxc.compiler.passes.build_paths import to_paths as passes

    return passes(program)


def try_paths(program: Program) -> None:
    """Raises the SpecError that `to_paths` would raise.

    `relaxc check` calls this. Only programs with blocks or encoded messages can fail, and the others skip the passes.
    """
    from relaxc.compiler.ir.program import Assign, Encode, Every, Let, Phase, flattened, subexpressions

    statements = [s for body in program.bodies for s in flattened(body.statements)]
    encodes = (
        isinstance(e, Encode) for s in statements if isinstance(s, Let | Assign) for e in subexpressions(s.value)
    )
    if any(isinstance(s, Every | Phase) for s in statements) or any(encodes):
        to_paths(program)


def to_manifest(checked: CheckedProgram, name: str) -> Manifest:
    """The manifest of the plan for any model, without compiling kernels. Raises SpecError."""
    from relaxc.compiler.codegen.plan import emit

    return emit(
        checked.program, to_paths(checked.program), checked.facts, name, None, checked.spec.connections
    ).manifest


def manifest_of(source: Source, settings: Mapping[str, str], name: str, workers: int | None = None) -> Manifest:
    """The manifest of a spec's plan. Raises SpecError, also if the program can't run on this number of workers."""
    checked = to_checked(to_spec(source, settings))
    return to_manifest(checked if workers is None else with_worker_counts(checked, [workers]), name)
