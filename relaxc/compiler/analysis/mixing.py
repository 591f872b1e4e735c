"""Check that mixed, pushed and decoded values are used in a way that leads to an average of all workers."""

from __future__ import annotations

from collections.abc import Iterator

from relaxc.compiler.analysis.typed_body import TypedBody, span_of
from relaxc.compiler.ir.program import (
    ASYNC,
    After,
    Apply,
    Assign,
    Decode,
    Exchange,
    Expression,
    Let,
    Read,
    children,
    flattened,
    subexpressions,
)
from relaxc.compiler.syntax.collector import Collector
from relaxc.kinds import ExchangeKind
from relaxc.protocol.collectives.routes import NEIGHBOURLY
from relaxc.protocol.topology.registry import changes, doubly_stochastic

PLURAL = {ExchangeKind.MIX: "mixes", ExchangeKind.PUSH: "pushes"}


# --- states that add up mixes (RX0314)
#
# An algorithm may use `s = s + mix(x)` to keep the mix of all that was added up, where x is an encoded message, a
# difference to s itself, or a plain value. This is right only if the neighbours and their weights never change.
#
# A *movement* may be added up over neighbours that change, since it is used up when it is applied: the mix of a
# difference, or the difference of a mix and another value. Examples are the velocity of noloco, which is made of
# mix(weight - anchor) and mix(anchor) - anchor, and a gossip step s += mix(s) - s.


def check_mixing(typed: TypedBody, report: Collector) -> None:
    states = {state.name for state in typed.body.states}
    for statement in typed.statements:
        if isinstance(statement, Assign) and statement.name in states:
            _check_sum_of_mixes(typed, statement, report)
    _check_gradient_is_averaged(typed, report)


def _check_sum_of_mixes(typed: TypedBody, statement: Assign, report: Collector) -> None:
    state = statement.name
    if state not in typed.local_names_behind(statement.value):
        return
    for mix, in_difference in _mixes(typed, statement.value):
        if mix.topology is None or not changes(mix.topology) or _is_movement(typed, mix, in_difference, state):
            continue
        report.error("RX0314", f"`{state}` adds up {PLURAL[mix.kind]} over {mix.topology}, which changes",
                     span_of(statement), f"the sum of {PLURAL[mix.kind]} over different neighbours has no meaning",
                     "use a topology that never changes, such as ring, torus or exponential")  # fmt: skip
        return


def _mixes(typed: TypedBody, e: Expression) -> Iterator[tuple[Exchange, bool]]:
    """The mixes and pushes that `e` is computed from, and whether each is an operand of a difference."""
    seen: set[tuple[str, bool]] = set()
    pending = [(e, False)]
    while pending:
        part, in_difference = pending.pop()
        if isinstance(part, Exchange):
            if part.kind in NEIGHBOURLY:
                yield part, in_difference
        elif isinstance(part, Read):
            if part.name in typed.lets and (part.name, in_difference) not in seen:
                seen.add((part.name, in_difference))
                pending.append((typed.lets[part.name].value, in_difference))
        else:
            pending += [(inner, in_difference or _is_difference(part)) for inner in children(part)]


def _is_movement(typed: TypedBody, mix: Exchange, in_difference: bool, state: str) -> bool:
    differences = [part for part in typed.dependencies(mix.value) if _is_difference(part)]
    subtracted = (typed.local_names_behind(part.arguments[1]) for part in differences if isinstance(part, Apply))
    if typed.is_code(mix.value) or any(state in names for names in subtracted):
        return False
    return in_difference or bool(differences)


def _is_difference(e: Expression) -> bool:
    return isinstance(e, Apply) and e.function == "-"


def _check_gradient_is_averaged(typed: TypedBody, report: Collector) -> None:
    mixed: Exchange | None = None
    for e in typed.exchanges():
        names = typed.names_behind(e.value)
        if "weight" in names or (e.kind not in NEIGHBOURLY and "grad" in names):
            return
        if e.kind in NEIGHBOURLY and "grad" in names:
            mixed = mixed or e
    if mixed is not None:
        report.warn("RX0332", "gradients are mixed with neighbours only", span_of(mixed),
                    "replicas drift apart, and no exchange of weights brings them together",
                    "mix weights too, or use mean(grad)")  # fmt: skip


# --- graphs whose mixing matrix is only column stochastic (RX0362, RX0364)
#
# On such a graph some workers receive more than others, so a mix of values is not an average. Push-sum works: a push
# keeps the sum over all workers. Each worker also pushes a number, its mass, and value / mass converges to the mean.


def check_pushes(typed: TypedBody, report: Collector) -> None:
    unbalanced = [e for e in typed.exchanges() if e.topology is not None and not doubly_stochastic(e.topology)]
    for e in (e for e in unbalanced if e.kind == ExchangeKind.MIX):
        report.error("RX0364", f"a mix over {e.topology} does not keep the mean", span_of(e),
                     "some workers receive more than others",
                     "use push-sum, as specs/sgp.relax does, or another topology")  # fmt: skip
    pushed = [e for e in unbalanced if e.kind == ExchangeKind.PUSH]
    if pushed and not _divides_by_pushed(typed):
        report.warn("RX0362", f"values are pushed over {pushed[0].topology} without their mass", span_of(pushed[0]),
                    "some workers receive more than others, so the values are no average",
                    "state mass = 1, mass = push(mass, topology), and use the value divided by mass")  # fmt: skip


def _divides_by_pushed(typed: TypedBody) -> bool:
    """Whether the body divides by a value that was pushed, or that depends on one."""
    assigned = [s for s in typed.statements if isinstance(s, Let | Assign)]
    pushed: set[str] = set()
    while new := {s.name for s in assigned if s.name not in pushed and _depends_on_push(s.value, pushed)}:
        pushed |= new
    functions = [part for part in typed.expressions() if isinstance(part, Apply)]
    divisors = [f.arguments[1] for f in functions if f.function == "/"]
    divisors += [f.arguments[0] for f in functions if f.function == "^"]
    return any(_depends_on_push(e, pushed) for e in divisors)


def _depends_on_push(e: Expression, pushed: set[str]) -> bool:
    return any(
        (isinstance(part, Exchange) and part.kind == ExchangeKind.PUSH)
        or (isinstance(part, Read) and part.name in pushed)
        for part in subexpressions(e)
    )


# --- states that add up encoded messages (RX0374)
#
# With `s += decode(q)` and `s += mix(q)`, s is a copy of a value of another worker. It is right only if each message
# arrives once and in order. An asynchronous message may be dropped.


def check_asynchronous_sums(typed: TypedBody, report: Collector) -> None:
    states = {state.name for state in typed.body.states}
    for after in typed.statements:
        for statement in flattened(after.body) if isinstance(after, After) and after.delay == ASYNC else ():
            if isinstance(statement, Assign) and statement.name in states and adds_up_messages(typed, statement):
                report.error("RX0374", f"`{statement.name}` needs every message, and asynchronous ones may be dropped",
                             span_of(statement), "one lost message makes it wrong for ever",
                             "send the weights themselves, with a codec such as modulo(8), or use a delay that is a "
                             "number")  # fmt: skip


def adds_up_messages(typed: TypedBody, statement: Assign) -> bool:
    """Whether the statement adds decoded messages, received or own ones, to the old value of its name."""
    return statement.name in typed.local_names_behind(statement.value) and any(
        isinstance(part, Decode) or (isinstance(part, Exchange) and (typed.is_code(part.value) or _is_lossy(part)))
        for part in typed.dependencies(statement.value)
    )


def _is_lossy(e: Exchange) -> bool:
    return e.kind == ExchangeKind.MIX and e.codec is not None and not e.codec.cast
