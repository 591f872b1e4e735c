"""Fused kernels of programs as kernels of the IR in kernel_ir.py."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from relaxc.compiler.codegen.exchange_kernels import block_of
from relaxc.compiler.codegen.kernel_ir import (
    BlockKernel,
    Builder,
    Operands,
    OperandType,
    Section,
    TypedOperand,
    real_of,
)
from relaxc.compiler.codegen.values import (
    Arithmetic,
    ResidualUpdate,
    accumulate_messages,
    decoded,
    encoded,
    error_measurement,
    where_finite,
)
from relaxc.compiler.ir.paths import FINITE, MESSAGE_VALUES, STORED, FusedKernel, FusedStore, PathBody
from relaxc.compiler.ir.program import EXACT, Apply, Codec, Constant, Exchange, Expression, Optimizer, Read, children
from relaxc.compiler.ir.scalars import Scalar, literal, plain
from relaxc.plan.enums import ExchangeKind, OperandKind, Shape
from relaxc.plan.manifest import GRAD, WEIGHT, Operand
from relaxc.plan.message_layout import Field
from relaxc.plan.routes import gathers

BLOCK = 512
"""Elements of a block in a kernel without a codec. The results don't depend on it."""
OPEN_AVERAGE = Apply("where", (Apply("==", (Read("workers"), Constant(2.0))), Constant(0.5), Constant(1.0)))
"""The factor that turns a kernel's sum of messages into the mean, if the route is open. Two workers take `gather`, so
the kernel adds two messages. More workers take `all`, where the only message already holds the mean."""


@dataclass
class KernelScope:
    """The meaning of names in a fused kernel, shared by the sections of its code."""

    dtype: str
    body: PathBody
    lets: Mapping[str, Expression]
    operands: Operands = field(default_factory=Operands)
    scalars: dict[Scalar, int] = field(default_factory=dict)
    """The position of each CPU scalar among the arguments of the kernel."""
    has_reduction: bool = False

    def is_scalar(self, e: Expression) -> bool:
        """Whether the CPU evaluates `e`, because nothing in it is in memory."""
        match e:
            case Read(name=name):
                if name in self.lets:
                    return self.is_scalar(self.lets[name])
                return name not in self.body.operands
            case Optimizer(tensor=tensor):
                return not tensor
            case Apply(function=function) if function in (STORED, FINITE):
                return False
            case Constant() | Apply():
                return all(map(self.is_scalar, children(e)))
        return False

    def type_of(self, operand: Operand) -> OperandType:
        if self.body.shapes[operand] == Shape.PARAMETER_SCALAR:
            return OperandType.SCALAR
        if operand.kind == OperandKind.SAVED and self.body.saved_values[operand.number].is_f8:
            return OperandType.F8
        if operand.kind == OperandKind.STATE and operand.name in self.body.f8_states:
            return OperandType.F8
        return OperandType.TENSOR if operand in (WEIGHT, GRAD) else OperandType.REAL

    def plain(self, e: Expression) -> Scalar:
        return plain(e, self.lets.get)


@dataclass
class AlgorithmExpressions(Arithmetic):
    """Adds expressions of an algorithm to a section.

    Unlike in codecs, division follows IEEE 754. The largest subexpressions that are CPU scalars become arguments of
    the kernel. A let is computed where it is first read.
    """

    scope: KernelScope = field(kw_only=True)
    message_value: Callable[[Operand], int] = field(kw_only=True)
    """Computes one of MESSAGE_VALUES."""

    def value(self, e: Expression) -> int:
        if self.scope.is_scalar(e):
            scalar = self.scope.plain(e)
            constant = literal(scalar)
            if constant is not None:
                return self.builder.constant(constant)
            return self.builder.add("given", detail=self.scope.scalars.setdefault(scalar, len(self.scope.scalars)))
        if isinstance(e, Optimizer):
            operand = Operand(OperandKind.OPTIMIZER, name=e.name)
            return self.scope.operands.load(self.builder, operand, OperandType.TENSOR)
        return super().value(e)

    def reduce(self, function: str, value: int) -> int:
        self.scope.has_reduction = True
        return super().reduce(function, value)

    def apply(self, function: str, arguments: tuple[Expression, ...]) -> int:
        if function == FINITE:
            return where_finite(self.builder, *map(self.number, arguments))
        if function == STORED:
            value = self.number(arguments[0])
            is_exact = self.scope.dtype == real_of(self.scope.dtype)
            return value if is_exact else self.builder.add("stored", value)
        return super().apply(function, arguments)

    def divide(self, dividend: int, divisor: int) -> int:
        return self.builder.add("over", dividend, divisor)

    def read(self, name: str) -> int:
        if name not in self.names:
            self.names[name] = self.compute(name)
        return self.names[name]

    def compute(self, name: str) -> int:
        if name not in self.scope.lets:
            operand = self.scope.body.operands[name]
            if operand in MESSAGE_VALUES:
                return self.message_value(operand)
            return self.scope.operands.load(self.builder, operand, self.scope.type_of(operand))
        value = self.value(self.scope.lets[name])
        self.builder.name(value, name)
        return value


@dataclass(frozen=True)
class FusedKernelCode:
    kernel: BlockKernel
    numbers: tuple[Scalar, ...]
    """The CPU scalars that are its arguments, in order."""

    @property
    def depends_on_dtype(self) -> bool:
        """Whether it reads or writes tensors in the parameter's dtype. Otherwise only the arithmetic type matters."""
        return any(operand.type == OperandType.TENSOR for operand in self.kernel.operands)


def build_fused_kernel(symbol: str, body: PathBody, kernel: FusedKernel, dtype: str) -> FusedKernelCode:
    """Return the code of a fused kernel of `body`, for parameters of `dtype` (f32, f16, bf16, f64).

    Raises TypeError for a FusedKernel that can't be one kernel, which is a bug of the passes.
    """
    return _KernelBuilder(body, kernel, dtype).build(symbol)


@dataclass
class _KernelBuilder:
    body: PathBody
    fused: FusedKernel
    dtype: str
    builder: Builder = field(default_factory=Builder)
    message: int | None = None
    """The decoded value of the message that the kernel encodes."""
    corrected: int | None = None
    """With error feedback: the encoded value, which is the sum of the given value and the residual."""
    measure: tuple[tuple[TypedOperand, ...], Section] | None = None

    def __post_init__(self) -> None:
        self.scope = KernelScope(self.dtype, self.body, {let.name: let.value for let in self.fused.lets})
        self.expressions = AlgorithmExpressions(self.builder, {}, scope=self.scope, message_value=self.message_value)
        numbers = [n for n in (self.fused.encodes, self.fused.decodes) if n is not None]
        self.transfer = self.body.transfers[numbers[0]] if numbers else None

    def build(self, symbol: str) -> FusedKernelCode:
        if self.fused.encodes is not None:
            self.coded()
        for store in self.fused.stores:
            self.store(store)
        main = self.builder.section()
        block, fields, inputs = self.messages()
        gather: Section | None = None
        if inputs == "many":
            gather = accumulate_messages(self.codec, self.exchange.kind, self.reference_of_message)
        if self.transfer is None:
            text = "between exchanges"
        else:
            text = f"{'before' if self.fused.encodes is not None else 'after'} {self.codec.text}"
        kernel = BlockKernel(
            symbol, text, self.dtype, block, fields, self.scope.operands.all, inputs, gather, main, self.measure
        )
        return FusedKernelCode(kernel.with_statements(self.fused.statements), tuple(self.scope.scalars))

    @property
    def exchange(self) -> Exchange:
        if self.transfer is None:
            raise TypeError("a kernel that reads a result of an exchange decodes none")
        return self.transfer.exchange

    @property
    def codec(self) -> Codec:
        codec = self.exchange.codec
        if codec is None:
            raise TypeError("a kernel encodes or decodes messages without a codec")
        return codec

    def store(self, store: FusedStore) -> None:
        type = self.scope.type_of(store.target)
        value = self.expressions.number(store.value)
        is_own_buffer = store.target.kind == OperandKind.BUFFER and store.target.number == self.fused.encodes
        if self.corrected is not None and is_own_buffer:
            value = self.corrected  # the buffer holds the decode reference, which is the encoded value
        if store.target.kind == OperandKind.STATE:
            value = where_finite(self.builder, value, self.scope.operands.load(self.builder, store.target, type))
        if type == OperandType.SCALAR and self.builder.values[value].per_element:
            raise TypeError(f"{store.target} is one number per parameter, and a tensor is stored to it")
        self.scope.operands.store(self.builder, store.target, type, value)

    # --- messages

    def message_value(self, operand: Operand) -> int:
        match operand.kind:
            case OperandKind.CODED:
                return self.coded()
            case OperandKind.ARRIVED:
                return self.arrived()
        return self.own_coded()

    def coded(self) -> int:
        """Return the decoded value of the kernel's own message. The first call encodes the message."""
        if self.message is None:
            self.message = self.encode()
        return self.message

    def encode(self) -> int:
        if self.fused.value is None or self.transfer is None:
            raise TypeError("a kernel that reads `coded` encodes nothing")
        value = self.expressions.number(self.fused.value)
        operands, exchange = self.scope.operands, self.exchange
        feedback = None
        if exchange.feedback != "none":
            feedback = ResidualUpdate(self.builder, operands, self.codec, self.dtype, exchange.is_capped)
            self.corrected = value = feedback.add_residual(value)
        message = encoded(self.builder, self.codec, real_of(self.dtype), value, operands)
        if self.codec != EXACT:
            self.measure = error_measurement(self.builder, operands, value, message)
        if feedback is not None:
            feedback.store_residual(value, message)
        return message

    def arrived(self) -> int:
        """The result of the exchange: the message of a chunk's owner, or the sum of all messages."""
        add = self.builder.add
        if not self.receives_many():
            return decoded(self.builder, self.codec, lambda: self.reference(self.builder))
        total = add("total")
        if self.exchange.kind != ExchangeKind.MEAN:
            return total
        average = self.expressions.value(OPEN_AVERAGE) if self.exchange.has_open_route else add("average")
        return add("mul", total, average)

    def own_coded(self) -> int:
        """The decoded value of this worker's own message, which is among the messages that it receives."""
        if not self.receives_many():
            raise TypeError("a kernel that reads `own_coded` does not receive its own message")
        return decoded(self.builder, self.codec, lambda: self.reference(self.builder))

    def receives_many(self) -> bool:
        exchange = self.exchange
        is_encoded = self.transfer is not None and self.transfer.pre_encoded
        return exchange.has_open_route or gathers(exchange.kind, is_encoded, exchange.route)

    def reference(self, builder: Builder) -> int:
        """The decode reference: the value that this worker has encoded."""
        if self.fused.near is None:
            raise TypeError("a kernel decodes without a decode reference, and its codec needs one")
        expressions = AlgorithmExpressions(builder, {}, scope=self.scope, message_value=self.message_value)
        return expressions.number(self.fused.near)

    def reference_of_message(self, builder: Builder) -> int:
        """The decode reference for one of several messages. A message that fails its check has its own reference."""
        if self.codec.guard is None:
            return self.reference(builder)
        near = self.body.operands[self.fused.near.name] if isinstance(self.fused.near, Read) else None
        if near is None or self.scope.type_of(near) != OperandType.REAL:
            raise TypeError("a decode reference from another worker has the arithmetic type")
        return builder.add("near", detail=self.scope.operands.number(near, OperandType.REAL), per_element=True)

    def messages(self) -> tuple[int | None, tuple[Field, ...], str]:
        """The block, the fields and the inputs of the BlockKernel."""
        whole = self.scope.has_reduction or any(
            self.scope.type_of(s.target) == OperandType.SCALAR for s in self.fused.stores
        )
        if self.transfer is None:
            return None if whole else BLOCK, (), "none"
        if whole:
            raise TypeError("a kernel with messages computes a norm, which needs a whole parameter")
        layout = self.codec.layout
        if self.fused.encodes is not None:
            return block_of(layout), layout.fields, "none"
        return block_of(layout), layout.fields, "many" if self.receives_many() else "one"
