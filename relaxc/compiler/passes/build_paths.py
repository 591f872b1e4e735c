"""Program -> Paths, the entry of the middle end.

For each body and each combination of predicate values, the passes make one path: the fused kernels and exchanges of an
iteration, in stages.

    normalize.py       exchanges, encodings and norms become items of their own
    predicates.py      the predicates of the body, and their possible combinations; for each of these:
    specialize.py        the body without blocks, every value assigned once
    fusion.py            operations grouped into kernels, between starts and finishes of exchanges
    rematerialize.py     values that a kernel can't read or compute again are saved by an earlier one
    fused_kernels.py     the expressions of each kernel
    placement.py         the stage of the iteration for each kernel, start and finish
    overlap.py           whether the first exchange may start during the backward pass
    verify_paths.py    checks the result
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from relaxc.compiler.analysis.summary import split_gradient_exchange
from relaxc.compiler.ir.paths import FusedKernel, PathBody, Paths, Transfer, expressions
from relaxc.compiler.ir.program import EXACT, After, Body, Program, Step
from relaxc.compiler.ir.scalars import plain
from relaxc.compiler.passes.fused_kernels import fused_kernel, initial_state_kernels
from relaxc.compiler.passes.fusion import Entry, FusionGroup, fuse, has_decode_reference
from relaxc.compiler.passes.normalize import NormalForm, normalize, spec_error
from relaxc.compiler.passes.overlap import with_overlap
from relaxc.compiler.passes.placement import assign_stages, reason
from relaxc.compiler.passes.predicates import control_of, reachable_combinations
from relaxc.compiler.passes.rematerialize import AvailableValues, rematerialize
from relaxc.compiler.passes.specialize import ScalarNames, Specializer, StraightLine, scalar_reads
from relaxc.compiler.passes.steps import BlockStep, ExchangeUse, all_items
from relaxc.compiler.passes.verify_paths import verify_paths
from relaxc.kinds import Endpoint, OperationKind, Shape, Stage
from relaxc.manifest import Operand, OperationPlan, PathPlan, SavedValuePlan
from relaxc.protocol.collectives.routes import DEFAULT_ROUTE, NEIGHBOURLY


def to_paths(program: Program) -> Paths:
    """Return the paths of every body.

    Raises SpecError where a body has too many paths (RX0340) or uses a combination of features that isn't supported
    (RX0341, RX0342, RX0343, RX0368).
    """
    return verify_paths(Paths(tuple(map(_build_body, program.bodies))))


def _build_body(body: Body) -> PathBody:
    gradient, rest = split_gradient_exchange(body.statements)
    if all(isinstance(statement, Step) for statement in rest):
        return PathBody(body.selector, gradient, body.states, (), (), (), (), (), (), body.span)
    built = replace(_BodyBuilder(body, normalize(body, rest)).build(), gradient=gradient)
    return replace(built, paths=tuple(with_overlap(built, path) for path in built.paths))


def _transfer(use: ExchangeUse) -> Transfer:
    """Decide whether messages are encoded and decoded by fused kernels, or whether the exchange reads and writes a
    buffer."""
    exchange = use.exchange
    if exchange.kind in NEIGHBOURLY and exchange.codec is None:
        exchange = replace(exchange, codec=EXACT, feedback="none")
    codec = exchange.codec
    uses_buffers = (
        codec is None
        or exchange.route not in ("", DEFAULT_ROUTE)
        or use.shape == Shape.PARAMETER_SCALAR
    )  # fmt: skip
    # The decode reference of a codec with error feedback is value + residual, which no fused kernel has.
    reference_has_residual = has_decode_reference(exchange) and exchange.feedback != "none"
    if codec is not None and codec.states and use.copies > 1:
        message = "a codec with states can't have several of its exchanges in flight"
        help = "let the exchanges be further apart than their delay, or write a number in place of `auto`"
        raise spec_error("RX0368", message, exchange.span, help)
    buffers_result = uses_buffers or use.delayed or reference_has_residual
    return Transfer(
        exchange,
        pre_encoded=use.message is not None,
        sends_from=Endpoint.BUFFER if uses_buffers else Endpoint.MESSAGE,
        receives_into=Endpoint.BUFFER if buffers_result else Endpoint.MESSAGE,
        has_buffer=buffers_result or (codec is not None and codec.guard is not None),
        block=use.block,
        copies=use.copies,
        after=use.after,
        shape=use.shape,
        asynchronous=use.asynchronous,
    )


@dataclass
class _BodyBuilder:
    """Builds the paths of one body, which share their fused kernels and saved values."""

    body: Body
    normal: NormalForm
    scalar_names: ScalarNames = field(default_factory=ScalarNames)
    kernels: dict[FusedKernel, int] = field(default_factory=dict)
    """Each kernel with its number."""
    reusable: dict[Shape, list[int]] = field(default_factory=lambda: {shape: [] for shape in Shape})
    """Numbers of the saved values that are read in the iteration that saves them, by shape. All paths use these."""
    settings: dict[str, str] = field(default_factory=dict)

    def build(self) -> PathBody:
        normal, body = self.normal, self.body
        self.saved: list[SavedValuePlan] = list(normal.saved)
        self.transfers = tuple(map(_transfer, normal.exchanges))
        start = tuple(self.kernel_number(kernel) for kernel in initial_state_kernels(body.states))
        paths = tuple(map(self.path, reachable_combinations(normal.predicates, body.locations)))
        async_applies = tuple(
            self.async_apply(item)
            for item in all_items(normal.items)
            if isinstance(item, BlockStep) and isinstance(item.statement, After) and item.statement.asynchronous
        )
        return PathBody(
            selector=body.selector,
            gradient=None,
            states=body.states,
            control=control_of(normal, body.span),
            transfers=self.transfers,
            saved_values=tuple(self.saved),
            fused_kernels=tuple(self.kernels),
            start=start,
            paths=paths,
            span=body.span,
            settings=self.settings,
            self_weights=normal.self_weights,
            async_applies=async_applies,
        )

    def kernel_number(self, kernel: FusedKernel) -> int:
        return self.kernels.setdefault(kernel, len(self.kernels))

    def path(self, predicate_values: tuple[bool, ...]) -> PathPlan:
        line = Specializer(self.normal, predicate_values, self.scalar_names).run()
        return self.schedule(predicate_values, line)

    def async_apply(self, block: BlockStep) -> PathPlan:
        """The path that applies an asynchronous exchange outside of an iteration."""
        predicate_values = tuple(number == block.predicate for number in range(len(self.normal.predicates)))
        line = Specializer(self.normal, predicate_values, self.scalar_names).run_async_apply(block)
        return self.schedule(predicate_values, line)

    def schedule(self, predicate_values: tuple[bool, ...], line: StraightLine) -> PathPlan:
        entries = rematerialize(line, self.transfers, fuse(line, self.normal.exchanges, self.transfers))
        available, saved = AvailableValues(line, self.transfers, entries), self.saved_operands(line, entries)
        stages: dict[Stage, tuple[OperationPlan, ...]] = {}
        scalars: set[str] = set()
        for stage, entry in assign_stages(line, entries):
            why = reason(stage, entry, line)
            if isinstance(entry, FusionGroup):
                kernel = fused_kernel(line, entry, available.operands(entry), saved)
                scalars.update(name for e in expressions(kernel) for name in scalar_reads(e))
                operation = OperationPlan(OperationKind.COMPUTE, self.kernel_number(kernel), why=why)
            else:
                operation = OperationPlan(entry.kind, entry.number, entry.delayed, why)
            stages[stage] = (*stages.get(stage, ()), operation)
        needed = _needed_scalars(line, scalars)
        self.settings |= {name: key for name, key in line.settings.items() if name in needed}
        numbers = tuple((name, plain(e)) for name, e in line.numbers.items() if name in needed)
        captures = tuple((block, name, plain(e)) for block, name, e in line.captures)
        return PathPlan(predicate_values, numbers, tuple(line.last.items()), stages, line.steps, captures)

    def saved_operands(self, line: StraightLine, entries: list[Entry]) -> dict[str, Operand]:
        """The operand of each value that is saved within the path."""
        used: Counter[Shape] = Counter()
        operands: dict[str, Operand] = {}
        for value in (v for entry in entries if isinstance(entry, FusionGroup) for v in entry.saves):
            shape = line.shapes[value]
            if value in operands:
                continue
            if used[shape] == len(self.reusable[shape]):
                self.reusable[shape].append(len(self.saved))
                self.saved.append(SavedValuePlan(shape, 1))
            operands[value] = Operand.saved(self.reusable[shape][used[shape]])
            used[shape] += 1
        return operands


def _needed_scalars(line: StraightLine, used: set[str]) -> set[str]:
    """The host scalars that kernels, states and `after` blocks need, directly or through other scalars."""
    needed = used | set(line.last.values()) | {n for _, _, e in line.captures for n in scalar_reads(e)}
    for name in reversed(line.numbers):
        if name in needed:
            needed.update(scalar_reads(line.numbers[name]))
    return needed
