"""The part of code generation that all targets share: how types, numbers, message fields and operands are written.

The templates in codegen/*.j2 contain the text of the kernels. They get `KernelView` and `SectionView` objects, which
supply the names and expressions. Each target extends both classes.
"""

import hashlib
import math
import re
import struct
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import jinja2
from jinja2.bccache import Bucket

from relaxc.base import checked_files, resources
from relaxc.compiler.codegen.exchange_kernels import value_kernels
from relaxc.compiler.codegen.kernel_ir import (
    LINE_SCALES,
    SCALAR_TYPES,
    BlockKernel,
    Loop,
    LoopNest,
    OperandType,
    Section,
    TypedOperand,
    Value,
    is_blockwise,
)
from relaxc.compiler.codegen.values import PLAIN, integral
from relaxc.compiler.ir.program import Codec
from relaxc.plan.message_layout import Field
from relaxc.version import __version__

C_TYPES = {"f32": "float", "f64": "double", "f16": "uint16_t", "bf16": "uint16_t", "f8": "uint8_t"}
SCALE_TYPES = {OperandType.STACK: "relaxrt::stack", OperandType.LINES: C_TYPES["bf16"]}
CALLS = frozenset(
    {*PLAIN.values(), "divide", "power", "power_of_two", "finite", "square_of_finite", "guard", "reciprocal"}
)
"""Operations that are written as calls of relaxrt/, unless a template has an operator for them."""
NOT_IN_COMMENTS = r"[^ -~]|[\\?]"


@cache
def template(name: str) -> jinja2.Template:
    """A template of the folder codegen/."""
    return _environment().get_template(name)


@cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(resources.folder("codegen")),
        bytecode_cache=_TemplateCache(),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["literal"] = literal
    environment.filters["comment"] = comment
    environment.globals["calls"] = CALLS
    return environment


class _TemplateCache(jinja2.BytecodeCache):
    """Keeps compiled templates on disk, because jinja2 takes longer to compile them than to run them."""

    def load_bytecode(self, bucket: Bucket) -> None:
        if (path := _cache_path(bucket)) and (bytecode := checked_files.read(path)):
            bucket.bytecode_from_string(bytecode)

    def dump_bytecode(self, bucket: Bucket) -> None:
        if path := _cache_path(bucket):
            checked_files.write(path, bucket.bytecode_to_string())


def _cache_path(bucket: Bucket) -> Path | None:
    versions = f"{__version__} {jinja2.__version__} {sys.version}"
    name = hashlib.sha256(f"{versions} {bucket.key} {bucket.checksum}".encode()).hexdigest()
    return resources.cache_file("templates", f"{name[:32]}.bytecode")


def literal(number: float, real: str) -> str:
    """A constant in C++, rounded once from f64 to the arithmetic type `real`."""
    if real == "f32":
        try:
            number = struct.unpack("f", struct.pack("f", number))[0]
        except OverflowError:
            number = math.copysign(math.inf, number)
    if math.isnan(number):
        return f"relaxrt::nan<{C_TYPES[real]}>()"
    if math.isinf(number):
        return f"{'-' if number < 0 else ''}relaxrt::infinity<{C_TYPES[real]}>()"
    return repr(number) + ("f" if real == "f32" else "")


@dataclass(frozen=True)
class Item:
    """Field `number` of a message."""

    number: int
    field: Field

    @property
    def kind(self) -> str:
        return self.field.wire.kind

    @property
    def bits(self) -> int:
        return self.field.wire.bits

    @property
    def packed(self) -> bool:
        """Whether several elements share a byte."""
        return self.field.per_element and 0 < self.bits < 8

    @property
    def is_top(self) -> bool:
        """Whether it lists the largest elements of the block."""
        return self.kind == "top"

    @property
    def is_blockwise(self) -> bool:
        return self.field.wire.is_blockwise

    @property
    def values(self) -> Codec | None:
        """The codec for the values of the largest elements."""
        codec = self.field.wire.values
        assert codec is None or isinstance(codec, Codec)
        return codec

    @property
    def is_f16_array(self) -> bool:
        return self.field.per_element and self.kind == "f16"

    @property
    def part(self) -> str:
        return repr(float(self.field.wire.part))


@dataclass(frozen=True)
class Array:
    """An operand. `kind` is the type of its elements in memory."""

    number: int
    operand: TypedOperand
    kind: str
    name: str
    loaded: bool
    stored: bool

    @property
    def type(self) -> str:
        return SCALE_TYPES.get(self.operand.type, C_TYPES[self.kind])

    @property
    def is_scalar(self) -> bool:
        """Whether it has one number for all elements of a block."""
        return self.operand.type in SCALAR_TYPES


class SectionView:
    """A section as the templates see it."""

    total: str
    """How an element of the sum of messages is written."""

    def __init__(self, section: Section, scratch: frozenset[int], items: list[Item]) -> None:
        self.section = section
        self.nest = LoopNest(section, scratch)
        self.values = section.values
        self.stages = range(section.stages)
        self.scratch = sorted(scratch)
        self.names = [f"{v.name}_{i}" if v.name else f"v{i}" for i, v in enumerate(section.values)]
        self.received = [items[n] for n in sorted({int(v.detail or 0) for v in section.values if v.op == "field"})]
        self.sent = [items[s.number] for s in section.stores if s.target == "field"]
        self.read = {a for v in section.values for a in v.arguments}
        self.read |= {s.value for s in section.stores if not is_blockwise(section, s)}
        self.scalars = self.nest.scalars
        self.scalar_stores = self.nest.scalar_stores
        self.blockwise = self.nest.blockwise
        self.from_scratch = self.nest.from_scratch
        self._integral = integral(section.values)

    def reads_scales(self, loop: Loop) -> bool:
        return any(self.values[n].op in LINE_SCALES for n in loop.values)

    def is_integral(self, value: Value) -> str:
        """Whether the argument of `value` has no fraction, as a C++ literal."""
        return "true" if value.arguments[0] in self._integral else "false"


class KernelView:
    """A kernel as the templates see it."""

    def __init__(self, kernel: BlockKernel, is_called: bool = False) -> None:
        """`is_called` tells that other kernels call this one."""
        self.is_called = is_called
        self.symbol = kernel.symbol
        self.kernel = kernel
        self.dtype = kernel.dtype
        self.inputs = kernel.inputs
        self.block = kernel.block
        self.real = C_TYPES[kernel.real]
        self.real_kind = kernel.real
        self.real_bytes = 8 if kernel.real == "f64" else 4
        self.items = [Item(number, field) for number, field in enumerate(kernel.fields)]
        self.arrays = [_array(kernel, number) for number in range(len(kernel.operands))]
        self.values = [v for section in sections(kernel) for v in section.values]
        self.has_average, self.has_dither, self.has_mask, self.has_weight = map(
            self.has, ("average", "dither", "chosen", "weight")
        )
        self.references = [self.arrays[int(v.detail or 0)] for v in self.values if v.op == "near"][:1]
        """The operand that is the decode reference, if a message can have a reference of its own instead."""
        self.scales = [a for a in self.arrays if a.operand.type in SCALE_TYPES]
        """The two operands of `equilibrate`, or none."""
        has_check = any(s.target == "failed_check" for s in kernel.main.stores)
        self.counts_blocks = bool(self.references) or has_check
        self.first_total = literal(_first_total(kernel.gather), kernel.real)
        self.scalars = sorted({int(v.detail or 0) for v in self.values if v.op == "given"})
        """Numbers of the CPU scalars that it reads."""
        self.stores_scalar = any(a.stored and a.operand.type == OperandType.SCALAR for a in self.arrays)

    def has(self, op: str) -> bool:
        return any(v.op == op for v in self.values)

    def value_kernel(self, item: Item, step: str) -> str:
        """The kernel that encodes or decodes the values of the largest elements."""
        assert item.values is not None
        return value_kernels(item.values, self.real_kind)[step].symbol

    def name(self, item: Item, direction: str) -> str:
        return f"{item.field.name}_{direction}{item.number}"


def comment(kernel: BlockKernel) -> str:
    """The comment above a kernel: its name, and a line for each statement of the spec that it computes.

    The text comes from a spec. A line end in it would end the comment, and a backslash or a trigraph would extend the
    comment to the next line. So only harmless characters are kept.
    """
    head = f"{kernel.symbol}: {kernel.text}, {kernel.dtype} tensors, inputs: {kernel.inputs}"
    lines = [head, *(f"  {statement}" for statement in kernel.statements)]
    return "\n".join(f"// {re.sub(NOT_IN_COMMENTS, '_', line)}" for line in lines)


def called_kernels(kernels: Iterable[BlockKernel]) -> list[BlockKernel]:
    """The kernels that `kernels` call, for the values of `top` fields. Each has the statements of its callers."""
    called: dict[str, BlockKernel] = {}
    for caller in kernels:
        for codec in (f.wire.values for f in caller.fields if isinstance(f.wire.values, Codec)):
            for kernel in value_kernels(codec, caller.real).values():
                called[kernel.symbol] = called.get(kernel.symbol, kernel).with_statements(caller.statements)
    return list(called.values())


def sections(kernel: BlockKernel) -> list[Section]:
    return [kernel.main] if kernel.gather is None else [kernel.gather, kernel.main]


def _first_total(gather: Section | None) -> float:
    """The total before the first message. Combining it with any value gives this value, also for -0."""
    combine = "add" if gather is None else gather.values[gather.stores[-1].value].op
    return {"add": -0.0, "least": math.inf, "greatest": -math.inf}[combine]


def _array(kernel: BlockKernel, number: int) -> Array:
    operand = kernel.operands[number]
    kinds = {OperandType.TENSOR: kernel.dtype, OperandType.BF16: "bf16", OperandType.F8: "f8"}
    loaded = any(v.op == "operand" and v.detail == number for s in sections(kernel) for v in s.values)
    stores = (store for section in sections(kernel) for store in section.stores)
    stored = any(store.target == "operand" and store.number == number for store in stores)
    name = f"{re.sub(r'[^A-Za-z0-9]', '_', operand.name)}_p{number}"
    return Array(number, operand, kinds.get(operand.type, kernel.real), name, loaded, stored)
