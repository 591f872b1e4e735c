"""Classifies a compiled spec by family, such as compression, local steps or gossip (docs/explanation/families.md)."""

from enum import Enum

from relaxc.compiler.analysis.summary import summarize
from relaxc.compiler.ir.program import Apply, Assign, Body, Exchange, Let, Program, Read, Step, flattened, reads
from relaxc.predict.traffic import Sent, is_with_neighbours, sent_in


class Family(Enum):
    """The families, from the closest to DDP to the furthest. A value is the heading of the family in the documents."""

    EXACT = "Exact"
    COMPRESSED = "Compressed"
    DELAYED = "Delayed"
    LOCAL_STEPS = "Local steps"
    DILOCO = "DiLoCo"
    GOSSIP = "Gossip"
    ASYNCHRONOUS = "Asynchronous"

    @property
    def slug(self) -> str:
        """The anchor of the family's heading, and the name of its figure."""
        return self.value.lower().replace(" ", "-")


def family_of(program: Program) -> Family:
    """Return the family of a program. If it combines several relaxations, return the furthest from DDP."""
    return max(map(_family_of_body, program.bodies), key=list(Family).index)


def exchanges_of(body: Body) -> list[Sent]:
    """Return the exchanges of a body in all of its `phase` blocks."""
    return [each for phase_block, _ in summarize(body).by_phase_block for each in sent_in(body, phase_block)]


def _family_of_body(body: Body) -> Family:
    summary, sent = summarize(body), exchanges_of(body)
    if summary.asynchronous:
        return Family.ASYNCHRONOUS
    if any(map(is_with_neighbours, sent)):
        return Family.GOSSIP
    if summary.replication != "replicated":
        return Family.DILOCO if _has_outer_step(body) else Family.LOCAL_STEPS
    if summary.staleness:
        return Family.DELAYED
    if any(each.codec or each.is_factor for each in sent):
        return Family.COMPRESSED
    return Family.EXACT


def _has_outer_step(body: Body) -> bool:
    """Return whether the user's optimizer steps, and the weights are also set from a second copy of the weights.

    A copy that only adds up means, as in late_updates, makes no step of its own.
    """
    statements = list(flattened(body.statements))
    means = [Read(s.name) for s in statements if isinstance(s, Let) and isinstance(s.value, Exchange)]
    sums = {s.name for s in statements for mean in means if isinstance(s, Assign) and _adds(s, mean)}
    copies = {state.name for state in body.states if state.initial == Read("weight")} - sums
    restarts = any(isinstance(s, Assign) and s.name == "weight" and reads(s.value) & copies for s in statements)
    return restarts and any(isinstance(s, Step) for s in statements)


def _adds(statement: Assign, term: Read) -> bool:
    return statement.value == Apply("+", (Read(statement.name), term))
