"""The kernels that swap a worker's own weights and the spec's result. relaxc/reference/swap.py defines their meaning.

`show` puts the result into the model, and `hide` puts the own weights back. Each kernel passes over the memory once.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from relaxc.compiler.codegen.exchange_kernels import Kernels
from relaxc.compiler.codegen.kernel_ir import INCREMENT, BlockKernel, Builder, Operands, OperandType, real_of
from relaxc.compiler.codegen.program_kernels import BLOCK
from relaxc.kinds import OperandKind, ResultPlan
from relaxc.manifest import OWN_WEIGHT, WEIGHT, Operand, SwapPlan
from relaxc.protocol.parameters import ITEM_BYTES


def swap_plans(result: ResultPlan, kernels: Kernels) -> Iterator[SwapPlan]:
    """Yield the swaps that workers with and without offload need, and add their kernels to `kernels`."""
    for dtype in kernels.dtypes:
        for has_copy in sorted({result.needs_copy(dtype, offloads) for offloads in (False, True)}):
            show, hide = build_swap(result, dtype, has_copy)
            moved = _moved_bytes(show) + _moved_bytes(hide)
            yield SwapPlan(kernels.plan("show", dtype, show), kernels.plan("hide", dtype, hide), has_copy, moved)


def build_swap(result: ResultPlan, dtype: str, has_copy: bool) -> tuple[BlockKernel, BlockKernel]:
    """Return the kernels `show` and `hide` for parameters of `dtype`. They have no symbols yet."""
    show, hide = _SwapBuilder(result, dtype), _SwapBuilder(result, dtype)
    if has_copy:
        show.show_with_copy()
        hide.hide_with_copy()
    else:
        show.show_in_place()
        hide.hide_in_place()
    return show.kernel("shows the result"), hide.kernel("hides the result")


def _moved_bytes(kernel: BlockKernel) -> int:
    """Return the bytes that a kernel loads and stores for each element, if all its increments are 0."""
    loaded = [int(value.detail or 0) for value in kernel.main.values if value.op == "operand"]
    stored = [store.number for store in kernel.main.stores if store.target == "operand"]
    types = (kernel.operands[number].type for number in loaded + stored)
    return sum(ITEM_BYTES[kernel.dtype if type == OperandType.TENSOR else kernel.real] for type in types)


@dataclass
class _SwapBuilder:
    result: ResultPlan
    dtype: str
    builder: Builder = field(default_factory=Builder)
    operands: Operands = field(default_factory=Operands)

    @property
    def state(self) -> Operand:
        return Operand.state(self.result.state)

    def show_in_place(self) -> None:
        weight, state = self.load(WEIGHT), self.load(self.state)
        difference = self.builder.add("sub", weight, state)
        if self.result.is_lead:
            self.store(WEIGHT, difference)
        else:
            self.store(WEIGHT, state)
            self.store(self.state, difference)

    def hide_in_place(self) -> None:
        weight = self.load(WEIGHT)
        self.store(WEIGHT, self.builder.add("add", weight, self.load(self.state)))
        if not self.result.is_lead:
            self.store(self.state, weight)

    def show_with_copy(self) -> None:
        own = self.load(WEIGHT)
        self.store(OWN_WEIGHT, own)
        self.store(WEIGHT, self.result_of(own))

    def hide_with_copy(self) -> None:
        own, shown = self.load(OWN_WEIGHT), self.result_of(self.load(OWN_WEIGHT))
        if self.dtype != real_of(self.dtype):
            shown = self.builder.add("stored", shown)
        edit = self.builder.add("sub", self.load(WEIGHT), shown)
        self.store(WEIGHT, self.builder.add("add", own, edit))
        for name in self.result.copies:
            self.builder.store(INCREMENT, edit, True, self.operands.number(Operand.state(name), OperandType.REAL))

    def result_of(self, own: int) -> int:
        state = self.load(self.state)
        return self.builder.add("sub", own, state) if self.result.is_lead else state

    def load(self, operand: Operand) -> int:
        return self.operands.load(self.builder, operand, _type_of(operand))

    def store(self, operand: Operand, value: int) -> None:
        self.operands.store(self.builder, operand, _type_of(operand), value)

    def kernel(self, text: str) -> BlockKernel:
        return BlockKernel("", text, self.dtype, BLOCK, (), self.operands.all, "none", None, self.builder.section())


def _type_of(operand: Operand) -> OperandType:
    return OperandType.REAL if operand.kind == OperandKind.STATE else OperandType.TENSOR
