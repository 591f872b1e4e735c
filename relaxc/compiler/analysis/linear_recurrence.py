"""A body as a linear recurrence, from which stability.py computes if differences between workers die out.

The values of all workers are split into the eigenvectors of the mixing matrix W. For one eigenvector with eigenvalue
`eigenvalue`, a mix multiplies by this number, so one iteration is a small matrix over weight and the states. The
eigenvalue 1 belongs to the average of all workers, which a mean keeps. All others belong to differences, which a mean
removes. For example `weight = weight + g * (mix(weight, ring) - weight)` gives

    weight' = (1 + g * (eigenvalue - 1)) * weight

Inputs are separate columns, whose names begin with "+": `+step` is the movement by the user's optimizer, `+input` are
gradients and states of the optimizer, `+error.N` is the compression error of encoding N. A nonlinear function of inputs
alone counts as another input. Anything else that is not linear raises NonlinearBody.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import lcm

from relaxc.compiler.ir.program import (
    After,
    Apply,
    Assign,
    Body,
    Constant,
    Decode,
    Encode,
    Every,
    Exchange,
    Expression,
    Let,
    Optimizer,
    PhaseBlock,
    Read,
    Statement,
    Step,
    expressions,
    reads,
)
from relaxc.kinds import ExchangeKind, Shape
from relaxc.protocol.scalar_expressions import evaluate

MAX_CYCLE = 2000
"""Iterations after which all blocks have to run as in the beginning."""

Coefficients = Mapping[str, complex]
"""The coefficient of each input, and of the weight and each state at the start of the iteration, by name."""


class NonlinearBody(Exception):
    """The body is not linear, or not enough of it is known."""


@dataclass(frozen=True)
class Combination:
    """A linear combination; or a known `number`, which is equal on all workers."""

    coefficients: Coefficients = field(default_factory=dict)
    number: float | None = None

    @property
    def is_input(self) -> bool:
        """Whether it depends on inputs only."""
        return all(name.startswith("+") for name in self.coefficients)


NOTHING = Combination()
INPUT = Combination({"+input": 1.0})


@dataclass(frozen=True)
class Recurrence:
    after: Mapping[str, Coefficients]
    """Weight and the states at the end of the iteration."""

    def inputs(self) -> set[str]:
        return {name for row in self.after.values() for name in row if name.startswith("+")}


def state_variables(body: Body) -> tuple[str, ...]:
    """The names of the recurrence's variables: weight, and the states that are tensors."""
    return ("weight", *(state.name for state in body.states if state.shape == Shape.TENSOR))


def iteration(
    body: Body, phase_block: str, blocks: frozenset[int], eigenvalue: complex, t: float | None = None
) -> Recurrence:
    """Return the recurrence of an iteration of `phase_block` in which `blocks` run.

    `t` is the number of the iteration, for a body that reads `t`.

    Raises NonlinearBody.
    """
    evaluation = _Evaluation(phase_block, blocks, eigenvalue, {"t": Combination(number=t)} if t is not None else {})
    for name in state_variables(body):
        evaluation.names[name] = Combination({name: 1.0})
    evaluation.statements(body.statements)
    return Recurrence({name: evaluation.names[name].coefficients for name in state_variables(body)})


def block_period(body: Body, phase_block: str) -> list[frozenset[int]]:
    """Return the blocks that run in each iteration of a cycle, after which all of them run as in the beginning. A block
    with a random period counts as one that always runs.

    Raises NonlinearBody for a period that is not constant, and for a cycle of more than MAX_CYCLE iterations.
    """
    statements = tuple(s for s in body.statements if not isinstance(s, PhaseBlock) or s.name == phase_block)
    length = _cycle_length(statements, 1)
    if length > MAX_CYCLE:
        raise NonlinearBody
    counts: dict[int, int] = {}
    return [frozenset(_running_blocks(statements, counts)) for _ in range(length)]


def _cycle_length(statements: tuple[Statement, ...], outer: int) -> int:
    length = outer
    for statement in statements:
        if isinstance(statement, Every):
            length = lcm(length, _cycle_length(statement.body, outer * _period(statement)))
        elif isinstance(statement, PhaseBlock):
            length = lcm(length, _cycle_length(statement.body, outer))
    return length


def _period(every: Every) -> int:
    if every.how == "geometric":
        return 1
    if not isinstance(every.period, Constant):
        raise NonlinearBody
    return int(every.period.value)


def _running_blocks(statements: tuple[Statement, ...], counts: dict[int, int]) -> list[int]:
    running: list[int] = []
    for statement in statements:
        if isinstance(statement, Every):
            counts[statement.block] = counts.get(statement.block, 0) + 1
            if counts[statement.block] >= _period(statement):
                counts[statement.block] = 0
                running += [statement.block, *_running_blocks(statement.body, counts)]
        elif isinstance(statement, PhaseBlock):
            running += _running_blocks(statement.body, counts)
    return running


def reads_time(body: Body) -> bool:
    return any("t" in reads(e) for e in expressions(body.statements))


@dataclass
class _Evaluation:
    """Evaluates the statements of one iteration with linear combinations as values."""

    phase_block: str
    blocks: frozenset[int]
    eigenvalue: complex
    names: dict[str, Combination]

    def statements(self, statements: tuple[Statement, ...], top: bool = True) -> None:
        for statement in statements:
            self.statement(statement, top)

    def statement(self, statement: Statement, top: bool) -> None:
        match statement:
            case Let(name=name, value=value) | Assign(name=name, value=value):
                self.names[name] = self.value(value)
            case Step():
                self.step()
            case Every(block=block, body=body) if block in self.blocks:
                self.statements(body, top=False)
            case PhaseBlock(name=name, body=body) if top:
                self.statements(body if name == self.phase_block else (), top=False)
            case After() | PhaseBlock():
                raise NonlinearBody

    def step(self) -> None:
        if not self.names.get("grad", INPUT).is_input:
            raise NonlinearBody
        self.names["weight"] = _sum(self.names["weight"], Combination({"+step": 1.0}), 1)

    def value(self, e: Expression) -> Combination:
        match e:
            case Constant(value=value):
                return Combination(number=value)
            case Read(name=name):
                return self.names.get(name, INPUT if name in ("grad", "rank") else NOTHING)
            case Optimizer(tensor=tensor):
                return INPUT if tensor else NOTHING
            case Apply(function=function, arguments=arguments):
                return _apply(function, [self.value(a) for a in arguments])
            case Encode(value=value, encoding_id=encoding_id):
                return _sum(self.value(value), Combination({f"+error.{encoding_id}": 1.0}), -1)
            case Decode(message=code):
                return self.value(code)
            case Exchange():
                return self.exchange(e)
        raise NonlinearBody

    def exchange(self, e: Exchange) -> Combination:
        value = self.value(e.value)
        if e.kind == ExchangeKind.MIX:
            return _scaled(value, self.eigenvalue)
        if e.kind == ExchangeKind.MEAN:
            return value if self.eigenvalue == 1 else NOTHING
        if e.kind == ExchangeKind.SUM and self.eigenvalue != 1:
            return NOTHING
        raise NonlinearBody


def _apply(function: str, arguments: list[Combination]) -> Combination:
    numbers = [a.number for a in arguments if a.number is not None]
    if len(numbers) == len(arguments):
        return Combination(number=evaluate((function, *numbers), {}))
    match function, arguments:
        case "neg", [a]:
            return _scaled(a, -1)
        case "+", [a, b]:
            return _sum(a, b, 1)
        case "-", [a, b]:
            return _sum(a, b, -1)
        case "*", [a, b] if a.number is not None:
            return _scaled(b, a.number)
        case "*", [a, b] if b.number is not None:
            return _scaled(a, b.number)
        case "/", [a, b] if b.number:
            return _scaled(a, 1 / b.number)
    if not all(a.is_input for a in arguments):
        raise NonlinearBody
    return INPUT if any(a.coefficients for a in arguments) else NOTHING


def _scaled(a: Combination, factor: complex) -> Combination:
    if a.number is not None:
        return NOTHING
    return Combination({name: factor * share for name, share in a.coefficients.items()})


def _sum(a: Combination, b: Combination, sign: int) -> Combination:
    """a + sign * b. A constant is equal on all workers, so it adds nothing to a difference."""
    names = {**a.coefficients, **b.coefficients}
    return Combination({name: a.coefficients.get(name, 0) + sign * b.coefficients.get(name, 0) for name in names})
