"""Find out if differences between workers and compression errors die out.

The body is a linear recurrence. This module disturbs each input once, and computes how much of the disturbance remains
in the weights. Plain Python is fast enough, since the matrices have one row for each state.

The values of all workers are split into the eigenvectors of the mixing matrix W. For one eigenvector with eigenvalue
`eigenvalue`, a mix multiplies by this number, so one iteration is a small matrix over weight and the states. The
eigenvalue 1 belongs to the average of all workers, which a mean keeps. All others belong to differences, which a mean
removes. For example `weight = weight + g * (mix(weight, ring) - weight)` gives

    weight' = (1 + g * (eigenvalue - 1)) * weight

Inputs are separate columns, whose names begin with "+": `+step` is the movement by the user's optimizer, `+input` are
gradients and states of the optimizer, `+error.N` is the compression error of encoding N. A nonlinear function of inputs
alone counts as another input. Anything else that is not linear raises NonlinearBody.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from math import lcm, log2

from relaxc.compiler.ir.inference import phase_blocks_of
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
    exchanges,
    expressions,
    reads,
)
from relaxc.plan.enums import ExchangeKind, Shape
from relaxc.plan.scalar_expressions import evaluate
from relaxc.plan.topology.topology import Topology

MAX_CYCLE = 2000
"""The longest cycle that is analysed. A *cycle* is the iterations after which the blocks run in the same pattern again:
a body with `every 2` and `every 3` has a cycle of 6 iterations."""

Coefficients = Mapping[str, complex]
"""The coefficient of each input, and of the weight and each state at the start of the iteration, by name."""

Matrix = list[list[complex]]

SQUARINGS = 20
"""The matrix of a cycle is squared this often, which gives its effect on a disturbance after 2^20 cycles. For example,
a disturbance of 1 that shrinks by 0.002 % in each cycle ends below 1e-9, and so counts as vanished."""
VANISHED = 1e-6
"""A disturbance has died out if less than this fraction of it remains."""
MIN_GROWTH = 1e-4
"""The least logarithm (base 2) of the factor per cycle that counts as growth."""
MIDDLE = 0.5
"""An eigenvalue that every topology has or comes near to, for some number of workers."""
NEAR_LOWEST = -0.9999
BELOW_ALL = -2.0
"""Lower than any eigenvalue of a mixing matrix."""
PRECISION = 1e-5
"""The precision to which the smallest stable eigenvalue is computed."""
FIRST_ITERATION = 100
ERROR_CYCLES = 64
"""A compression error is added in the cycle that begins at FIRST_ITERATION, and measured after ERROR_CYCLES cycles."""
REMAINING_ERROR = 0.1
"""An error that leaves a larger fraction than this in the weights accumulates. SparseLoCo leaves 5 %, since its memory
of errors decays."""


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


def cycle_of_blocks(body: Body, phase_block: str) -> list[frozenset[int]]:
    """Return the blocks that run in each iteration of a cycle. A block with a random period counts as always running.

    Raises NonlinearBody for a period that is not constant, and for a cycle of more than MAX_CYCLE iterations.
    """
    statements = body.during(phase_block)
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
                if name == self.phase_block:
                    self.statements(body, top=False)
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
            case Decode(message=message):
                return self.value(message)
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
    return Combination({name: factor * value for name, value in a.coefficients.items()})


def _sum(a: Combination, b: Combination, sign: int) -> Combination:
    """a + sign * b. A constant is equal on all workers, so it adds nothing to a difference."""
    names = {**a.coefficients, **b.coefficients}
    return Combination({name: a.coefficients.get(name, 0) + sign * b.coefficients.get(name, 0) for name in names})


class Stability(Enum):
    """How a difference between workers develops: it dies out, keeps its size, or grows."""

    SETTLES = 0
    STAYS = 1
    GROWS = 2


def mixing_topology(body: Body) -> Topology | None:
    """The topology of the body's mixes, if all of them have the same one."""
    topologies = {e.topology for e in exchanges(body.statements) if e.kind == ExchangeKind.MIX}
    return topologies.pop() if len(topologies) == 1 else None


def stability(body: Body, eigenvalue: complex) -> Stability | None:
    """Return how a difference develops in an eigenvector of W with this eigenvalue, or None if that can't be computed.
    If several `phase` blocks have a mix, the worst result counts."""
    if reads_time(body):
        return None
    try:
        mixing = [phase_block for phase_block in phase_blocks_of(body.statements) if _mixes(body, phase_block)]
        results = [_phase_block_stability(body, phase_block, eigenvalue) for phase_block in mixing]
    except NonlinearBody:
        return None
    return max(results, key=lambda s: s.value, default=None)


def min_stable_eigenvalue(body: Body) -> float | None:
    """The bound above which an eigenvalue of W lets differences die out.

    The bound is -1 if they die out for all eigenvalues between -1 and 1, and BELOW_ALL if they die out for -1 too. It
    is 1 if they never die out, and None if it can't be computed.
    """
    lowest, middle = stability(body, NEAR_LOWEST), stability(body, MIDDLE)
    if lowest is None or middle is None:
        return None
    if middle is not Stability.SETTLES:
        return 1.0
    if lowest is Stability.SETTLES:
        return BELOW_ALL if stability(body, -1.0) is Stability.SETTLES else -1.0
    low, high = NEAR_LOWEST, MIDDLE
    while high - low > PRECISION:
        between = (low + high) / 2
        low, high = (low, between) if stability(body, between) is Stability.SETTLES else (between, high)
    return high


def accumulated_error(body: Body, encode: Encode) -> float:
    """The fraction of a compression error of `encode` that stays in the weights, if the error is equal on all workers.
    Return 0 for a fraction of at most REMAINING_ERROR."""
    error = f"+error.{encode.encoding_id}"
    try:
        fraction = max(
            _fraction_in_weight(body, phase_block, error) for phase_block in phase_blocks_of(body.statements)
        )
    except NonlinearBody:
        return 0
    return fraction if fraction > REMAINING_ERROR else 0


def _mixes(body: Body, phase_block: str) -> bool:
    return any(e.kind == ExchangeKind.MIX for e in exchanges(body.during(phase_block)))


def _phase_block_stability(body: Body, phase_block: str, eigenvalue: complex) -> Stability:
    cycle, disturbance = _cycle(body, phase_block, eigenvalue)
    if not disturbance[0]:
        return Stability.SETTLES
    power = cycle
    exponent = 0.0
    for _ in range(SQUARINGS):
        power, more = _normalized(_product(power, power))
        exponent = 2 * exponent + more
    remaining = _largest_weight(cycle, _product(power, disturbance))
    if remaining == 0 or log2(remaining) + exponent < log2(VANISHED):
        return Stability.SETTLES
    return Stability.GROWS if (log2(remaining) + exponent) / 2**SQUARINGS > MIN_GROWTH else Stability.STAYS


def _largest_weight(cycle: Matrix, state: Matrix) -> float:
    """The largest disturbance of the weights in this cycle and the next two, since an oscillation passes through 0."""
    largest = 0.0
    for _ in range(3):
        largest = max(largest, *(abs(x) for x in state[0]))
        state = _product(cycle, state)
    return largest


def _cycle(body: Body, phase_block: str, eigenvalue: complex) -> tuple[Matrix, Matrix]:
    """The matrix of a whole cycle of the body's blocks, and the result of disturbances in all of its iterations. The
    disturbances have different sizes, so that they don't cancel."""
    names = state_variables(body)
    iterations = {}
    cycle = cycle_of_blocks(body, phase_block)
    for blocks in cycle:
        if blocks not in iterations:
            iterations[blocks] = iteration(body, phase_block, blocks, eigenvalue)
    inputs = sorted({name for i in iterations.values() for name in i.inputs() if not name.startswith("+error")})
    matrix: Matrix = [[1 + 0j if i == j else 0j for j in range(len(names))] for i in range(len(names))]
    disturbance: Matrix = [[0j] * len(inputs) for _ in names]
    for number, blocks in enumerate(cycle):
        step = _matrix(iterations[blocks], names, names)
        added = _matrix(iterations[blocks], names, inputs)
        size = 1 + (number * 0.618034) % 1
        matrix = _product(step, matrix)
        carried = _product(step, disturbance)
        disturbance = [[c + size * a for c, a in zip(*r, strict=True)] for r in zip(carried, added, strict=True)]
    return matrix, disturbance


def _fraction_in_weight(body: Body, phase_block: str, error: str) -> float:
    """The fraction of an error of the first cycle that is still in the weights after ERROR_CYCLES cycles."""
    names = state_variables(body)
    cycle = cycle_of_blocks(body, phase_block)
    timed = reads_time(body)
    iterations: dict[object, Recurrence] = {}
    state = [[0j] for _ in names]
    largest = 0.0
    for number in range(ERROR_CYCLES * len(cycle)):
        blocks = cycle[number % len(cycle)]
        key = (blocks, number) if timed else blocks
        if key not in iterations:
            iterations[key] = iteration(body, phase_block, blocks, 1.0, float(FIRST_ITERATION + number))
        state = _product(_matrix(iterations[key], names, names), state)
        if number < len(cycle):
            errors = _matrix(iterations[key], names, [error])
            state = [[a + b] for (a,), (b,) in zip(state, errors, strict=True)]
        largest = max(largest, abs(state[0][0]))
    return abs(state[0][0]) / largest if largest else 0


# --- small matrices


def _matrix(one: Recurrence, rows: tuple[str, ...], columns: tuple[str, ...] | list[str]) -> Matrix:
    return [[complex(one.after[row].get(column, 0)) for column in columns] for row in rows]


def _product(a: Matrix, b: Matrix) -> Matrix:
    columns = list(zip(*b, strict=True))
    return [[sum((x * y for x, y in zip(row, column, strict=True)), 0j) for column in columns] for row in a]


def _normalized(a: Matrix) -> tuple[Matrix, float]:
    """The matrix divided by its largest element, and the logarithm (base 2) of this element."""
    largest = max(abs(x) for row in a for x in row)
    if largest == 0:
        return a, 0.0
    return [[x / largest for x in row] for row in a], log2(largest)
