"""Exchanged numbers and push-sum: types, errors and paths."""

from pathlib import Path

import numpy as np
import pytest
from cases import one_in
from path_agreement import check_agreement
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.printer import print_program
from relaxc.compiler.ir.program import Program
from relaxc.compiler.passes.build_paths import to_paths
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.syntax.diagnostics import Diagnostic, Source, SpecError
from relaxc.plan.parameters import Parameter


def algorithm(statements: str, states: str = "") -> str:
    return f"algorithm a() {{ {states}\n {statements} }} relax with a"


def program(text: str) -> Program:
    return to_program(pipeline.to_spec(Source("spec", text), {}))


def found(text: str) -> tuple[Diagnostic, ...]:
    try:
        return pipeline.to_checked(pipeline.to_spec(Source("spec", text), {})).warnings
    except SpecError as error:
        return error.diagnostics


def codes(text: str) -> list[str]:
    return [d.code for d in found(text)]


# --- parameter scalars


@pytest.mark.parametrize("exchange", ["mean(m)", "sum(m)", "mix(m, ring)", "mix(m, exponential)"])
def test_a_state_that_receives_an_exchanged_number_is_a_parameter_scalar(exchange: str) -> None:
    (body,) = program(algorithm(f"step m = {exchange} weight *= m", "state m = 1")).bodies
    assert [state.shape for state in body.states] == ["parameter_scalar"]
    assert [t.shape for t in to_paths(Program((body,))).bodies[0].transfers] == ["parameter_scalar"]


def test_the_mean_of_equal_numbers_is_the_number() -> None:
    parameter = Parameter(0, "p", (3,), "f32")
    text = algorithm(
        "all_ranks = mean(rank) twice = sum(all_ranks) weight = weight", "state all_ranks = 0 state twice = 0"
    )
    interpreter = Interpreter(program(text), [parameter], 4)
    interpreter.iterate([[np.zeros(3)]] * 4)
    assert [interpreter.states(w, 0) for w in range(4)] == [{"all_ranks": 1.5, "twice": 6.0}] * 4


def test_the_masses_of_all_workers_add_up_to_their_number(tmp_path: Path) -> None:
    """On an unbalanced graph they converge to an eigenvector of the matrix, by which value / mass divides."""
    (tmp_path / "links").write_text("0 1\n1 2\n2 0\n0 2")
    text = f"""algorithm a(graph = arrows("{tmp_path}/links")) {{ state mass = 1  state raw = weight
      raw = mix(raw, graph)  mass = mix(mass, graph)  weight = raw / mass }} relax with a"""
    assert codes(text) == ["RX0336"], "it has no `step`"
    assert "RX0364" in codes(text.replace("mix(mass,", "mix(mass + grad ^ 2,")), "a second moment is not a mass"
    interpreter = Interpreter(program(text), [Parameter(0, "p", (2,), "f64")], 3)
    for worker in range(3):
        interpreter._stores[0].states["raw"][worker][:] = worker
    for _ in range(80):
        interpreter.iterate([[np.zeros(2)]] * 3)
    masses = [float(interpreter.states(w, 0)["mass"]) for w in range(3)]
    assert sum(masses) == pytest.approx(3)
    np.testing.assert_allclose(masses, [1, 2 / 3, 4 / 3], rtol=1e-12)
    np.testing.assert_allclose([w[0] for w in interpreter.weights], 1.0, rtol=1e-12)


def test_a_pushed_scalar_state_starts_with_the_iteration() -> None:
    body = to_paths(program("relax with sgp")).bodies[0]
    stages = {stage: [o.kind for o in operations] for stage, operations in body.paths[0].stages.items()}
    assert stages["start"] == ["compute", "start"]
    assert [(t.shape, t.sends_from, t.receives_into) for t in body.transfers] == [
        ("tensor", "message", "message"),
        ("parameter_scalar", "buffer", "buffer"),
    ]


def test_value_and_mass_are_applied_together() -> None:
    body = to_paths(program("relax with osgp { late = 2 }")).bodies[0]
    assert [(t.shape, t.copies, t.after) for t in body.transfers] == [("tensor", 3, 1), ("parameter_scalar", 3, 1)]
    assert sorted(k.shape for k in body.saved_values if k.after >= 0) == ["parameter_scalar", "tensor"]


@pytest.mark.parametrize("spec", one_in(2, ["sgp", "osgp { late = 3 }", "osgp { topology = exponential }"]))
@pytest.mark.parametrize(("workers", "dtype"), one_in(2, [(1, "f64"), (2, "bf16"), (5, "f32")]))
def test_paths_compute_what_the_interpreter_computes(spec: str, workers: int, dtype: str) -> None:
    check_agreement(program(f"relax with {spec}"), workers, 3, dtype)


def test_programs_with_parameter_scalars_can_be_printed_and_parsed() -> None:
    for spec in ("relax with sgp", "relax with osgp", algorithm("step weight *= mean(t)")):
        printed = print_program(program(spec))
        (again,) = pipeline.to_checked(
            pipeline.to_spec(Source("again", printed + "relax with body0"), {})
        ).program.bodies
        assert print_program(Program((again,))) == printed


# --- errors


def test_a_period_can_not_be_a_parameter_scalar() -> None:
    text = algorithm("step n = mean(n) every n { weight = mix(weight, ring) }", "state n = 2")
    (error,) = found(text)
    assert (error.code, error.message) == ("RX0311", "a period that depends on `n`")


def test_a_mix_over_an_unbalanced_graph_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "uneven").write_text("0 1\n1 2\n2 0\n0 2")
    (tmp_path / "even").write_text("0 1\n1 2\n2 0")
    assert codes(f'relax weights {{ topology = arrows("{tmp_path}/uneven") }}') == ["RX0364"]
    assert codes(f'relax weights {{ topology = lazy(arrows("{tmp_path}/uneven")) }}') == ["RX0364"]
    assert codes(f'relax weights {{ topology = arrows("{tmp_path}/even") }}') == []
    (error,) = found(algorithm(f'step weight = mix(weight, arrows("{tmp_path}/uneven"))'))
    assert error.message == "a mix over arrows(4 arrows) does not keep the mean"


PUSHES = {
    "step weight = mix(weight, G)": ["RX0364"],
    "step m = mix(m, G) weight = mix(weight, G)": ["RX0364"],
    "step m = mix(m, ring) weight = mix(weight * m, G) / m": ["RX0364"],
    "step m = mix(m, G) weight = mix(weight, G) * m ^ 2": ["RX0364"],
    "step weight = mix(weight, G) - lr * grad / mix(optimizer.second_moment, G)": ["RX0364"],
    "step m = mix(m, G) weight = mix(weight * m, G) / m": [],
    "step let share = mix(m, G) m = share weight = mix(weight * m, G) * (1 / share)": [],
    "step m = mix(m, G) let s = m ^ -1 weight = mix(weight, G) * s": [],
}


@pytest.mark.parametrize("statements", PUSHES)
def test_a_push_without_its_mass_is_reported(statements: str, tmp_path: Path) -> None:
    (tmp_path / "links").write_text("0 1\n1 2\n2 0\n0 2")
    text = algorithm(statements.replace("G", f'arrows("{tmp_path}/links")'), "state m = 1")
    assert [code for code in codes(text) if code != "RX0110"] == PUSHES[statements]
    assert "RX0364" not in codes(algorithm(statements.replace("G", "exponential"), "state m = 1"))


def test_mixed_gradients_are_not_averaged() -> None:
    assert codes(algorithm("grad = mix(grad, ring) step")) == ["RX0332"]


def test_errors_in_an_arrows_file_name_the_line(tmp_path: Path) -> None:
    (tmp_path / "links").write_text("0 1 0.9\n0 2 0.9")
    text = algorithm(f'step weight = mix(weight, arrows("{tmp_path}/links"))')
    (error,) = found(text)
    assert error.code == "RX0213" and "line 2" in error.message and "0.9" not in (error.help or "")
    assert [d.code for d in found(algorithm('step weight = mix(weight, arrows("no/such")) '))] == ["RX0213"]
    assert [d.code for d in found(algorithm("step weight = mix(weight, arrows)"))] == ["RX0107"]
