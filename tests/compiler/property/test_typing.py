"""Random algorithms are refused with a diagnostic, or they are well formed and keep the promises of their types."""

import numpy as np
from cases import examples
from fuzzing.algorithms import AlgorithmWriter
from fuzzing.case import Loop
from fuzzing.draws import Draws
from hypothesis import given, settings
from hypothesis import strategies as st
from path_agreement import Descent, assert_replicated

from relaxc.compiler import pipeline
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.ir.inference import replication_facts
from relaxc.compiler.ir.printer import print_program
from relaxc.compiler.ir.verifier import verify
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.syntax.diagnostics import Source, SpecError
from relaxc.plan.parameters import Parameter


def random_algorithm(seed: int) -> str:
    draws = Draws(seed)
    draws.features -= {"own codecs"}  # A printed program has only the names of its codecs.
    name = draws.define("algorithm", AlgorithmWriter(draws, Loop()).lines())
    return "\n".join([*draws.definitions, f"relax with {name}"])


def typed(text: str) -> CheckedProgram | None:
    try:
        return pipeline.to_checked(pipeline.to_spec(Source("spec", text), {}))
    except SpecError:
        return None


@settings(max_examples=examples(300))
@given(st.integers(0, 2**31))
def test_a_typed_program_is_well_formed_and_printable(seed: int) -> None:
    found = typed(random_algorithm(seed))
    if found is None:
        return
    verify(found.program)
    printed = print_program(found.program)
    again = typed(f"{printed}\nrelax with body0\n")
    assert again is not None and print_program(again.program) == printed
    assert again.summaries == found.summaries


@settings(max_examples=examples(300))
@given(st.integers(0, 2**31))
def test_replicated_values_have_the_same_bits_on_all_workers(seed: int) -> None:
    found = typed(random_algorithm(seed))
    if found is None:
        return
    interpreter = Interpreter(found.program, [Parameter(0, "p", (7,), "f32")], 3, optimizer=Descent())
    draw, facts = np.random.default_rng(seed), replication_facts(found.program.bodies[0])
    for _ in range(7):
        grads = interpreter.iterate([[draw.standard_normal(7).astype(np.float32)] for _ in range(3)])
        assert_replicated(facts, interpreter, 0, [grad for (grad,) in grads])
