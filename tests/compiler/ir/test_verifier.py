"""The verifier reports each kind of broken program."""

from dataclasses import replace

import pytest
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import (
    After,
    Assign,
    Body,
    Constant,
    Decode,
    Every,
    Exchange,
    Let,
    PhaseBlock,
    Program,
    Read,
    State,
    Statement,
    Step,
)
from relaxc.compiler.ir.verifier import VerifyError, verify
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.topology.topology import Topology


def program(statements: tuple[Statement, ...], states: tuple[State, ...] = ()) -> Program:
    return Program((Body(None, states, statements),))


def mean(encoding_id: int = 0, value: str = "grad", **changes: object) -> Exchange:
    return replace(Exchange("mean", Read(value), None, "none", "all", None, encoding_id), **changes)  # type: ignore[arg-type]


def test_lowered_programs_are_valid() -> None:
    spec = pipeline.to_spec(Source("spec", "relax with choco for ndim < 2\nrelax with one_bit_adam"), {})
    verify(to_program(spec))


PERIOD = Constant(2.0)
BROKEN: dict[str, tuple[tuple[Statement, ...], tuple[State, ...]]] = {
    "unknown name": ((Let("a", Read("b")),), ()),
    "is defined twice": ((Let("a", Read("t")), Let("a", Read("t"))), ()),
    "assignment to unknown": ((Assign("a", Read("t")),), ()),
    "a period reads an unknown": ((Every(1, "number", Read("b"), ()),), ()),
    "another shape": ((Assign("s", Read("grad")),), (State("s", Constant(0.0), "number"),)),
    "two blocks share": ((Every(1, "number", PERIOD, ()), PhaseBlock(1, "a", 0, None, ())), ()),
    "less than one iteration": ((After(1, 0, ()),), ()),
    "an empty phase": ((PhaseBlock(1, "a", 3, 3, ()),), ()),
    "no period": ((Every(1, "often", PERIOD, ()),), ()),
    "two steps": ((Step(), Every(1, "number", PERIOD, (Step(),))), ()),
    "share an id": ((Assign("grad", mean()), Assign("grad", mean())), ()),
    "odd encoding id": ((Assign("grad", mean(encoding_id=1)),), ()),
    "is not an encoded message": ((Assign("weight", Decode(Read("grad"))),), ()),
    "feedback without": ((Assign("grad", mean(feedback="both")),), ()),
    "on route": ((Assign("grad", mean(route="by sea")),), ()),
    "missing or needless topology": ((Assign("grad", mean(kind="mix", route="")),), ()),
    "a mix without": ((Assign("grad", mean(kind="mix", route="", topology=Topology("ring"))),), ()),
    "no exchange": ((Assign("grad", mean(kind="gossip")),), ()),
}


@pytest.mark.parametrize("message", BROKEN)
def test_broken_programs_are_reported(message: str) -> None:
    with pytest.raises(VerifyError, match=message):
        verify(program(*BROKEN[message]))


def test_steps_in_different_phases_are_on_different_paths() -> None:
    phases = (PhaseBlock(1, "a", 0, 5, (Step(),)), PhaseBlock(2, "b", 5, None, (Step(),)))
    verify(program(phases))
    with pytest.raises(VerifyError, match="two steps"):
        verify(program((*phases, Step())))
    with pytest.raises(VerifyError, match="two steps"):
        verify(program((phases[0], PhaseBlock(2, "a", 0, 5, (Step(),)))))
