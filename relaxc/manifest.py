"""The file manifest.json of a plan, which the compiler writes and `attach` reads: plain data, without torch."""

from __future__ import annotations

from typing import Any

import msgspec

FORMAT = 9
"""The version of the plan's folder. relaxc refuses plans of other versions."""

Number = Any
"""An expression over numbers as nested lists, a name or a number: what protocol/scalar_expressions.py evaluates."""


class FieldPlan(msgspec.Struct, frozen=True):
    name: str
    kind: str
    bits: int
    per_element: bool
    part: float = 0.0
    """For a `top` field: the share or the number of elements that it keeps."""
    values: CodecPlan | None = None
    """For a `top` field: the codec of its values; None if they are not encoded."""


class KernelPlan(msgspec.Struct, frozen=True):
    """A generated function for tensors of one dtype (f32, f16, bf16 or f64).

    `kernel` is its name in protocol/collectives/routes.py, or `fused` for a fused kernel. `operands` name what it
    gets for each segment, in order: weight, grad, a state, saved.N, buffer.N, residual, `sum` (plain numbers in a
    message), or `value` (what the exchange sends: a gradient or its buffer).
    """

    symbol: str
    kernel: str
    dtype: str
    operands: tuple[str, ...]


class LaunchPlan(msgspec.Struct, frozen=True):
    """How a GPU runs a kernel.

    `per_block` is in elements; None if a thread block handles one segment, also an empty one if `empty`. `real_bytes`
    is the size of the type that the kernel computes in.
    """

    symbol: str
    threads: int
    per_block: int | None
    empty: bool
    scratch_per_element: int
    real_bytes: int
    fields: tuple[FieldPlan, ...]

    def scratch_bytes(self, largest: int) -> int:
        """The global memory of one thread block in bytes, if no segment has more than `largest` elements."""
        return scratch_bytes(self.scratch_per_element, min(largest, self.per_block or largest))


SCRATCH_LIMIT = 64 << 20
"""The scratch memory of all thread blocks of a kernel in bytes. One thread block may have more if it needs it
(runtime/kernels/device_call.cpp)."""
SCRATCH_ROUNDED = 16
"""Arrays in global scratch memory have a multiple of this many elements (relaxrt/cuda/segment.h,
runtime/kernels/device_call.cpp)."""


def scratch_bytes(per_element: int, elements: int) -> int:
    """The scratch memory of a codec block with `elements` elements."""
    return per_element * (-(-elements // SCRATCH_ROUNDED) * SCRATCH_ROUNDED)


class CodecPlan(msgspec.Struct, frozen=True):
    """A codec with all its arguments, which `text` shows.

    `unit`, `block` and `fields` describe its messages (protocol/message_layout.py). `states` are numbers that it keeps
    for each block, as (name, initial value). Kernels know them as codec.NAME.
    """

    text: str
    unit: str
    block: int
    fields: tuple[FieldPlan, ...]
    has_decode_check: bool = False
    states: tuple[tuple[str, float], ...] = ()


class ExchangePlan(msgspec.Struct, frozen=True):
    """An exchange of one value.

    `kind` is mean, sum, mix, push or relay. `topology` is [name, arguments], nested. `kernels` are those that its route
    runs by name. `encoded`: the program has encoded the value itself, so every worker receives each message as it was
    sent. `rank` is the rank of the matrices that PowerSGD sends, else 0.
    """

    kind: str
    encoding_id: int
    route: str
    topology: Any
    feedback: str
    codec: CodecPlan | None
    encoded: bool
    kernels: tuple[KernelPlan, ...]
    rank: int = 0


class TransferPlan(msgspec.Struct, frozen=True):
    """An exchange, and the memory that it reads and writes. The fields are those of compiler/ir/paths.py's Transfer.

    The gradient exchange has "grad" as `sends_from` and `receives_into`: it works on `.grad`, in the dtype of the
    parameter, and the reducer starts it while backward() runs. Programs start all other transfers.
    """

    exchange: ExchangePlan
    sends_from: str
    receives_into: str
    block: int
    copies: int
    shape: str = "tensor"
    asynchronous: bool = False

    @property
    def is_gradient_exchange(self) -> bool:
        return self.sends_from == "grad"

    @property
    def delay(self) -> int:
        """The most runs of this transfer that start before an earlier result is applied.

        The gradient exchange runs in each iteration, so its delay is in iterations.
        """
        return self.copies - 1

    @property
    def is_remembered(self) -> bool:
        """Whether later runs depend on the value that one run sends, also if the user drops the result."""
        return self.delay > 0 or self.exchange.feedback != "none"

    @property
    def has_buffer(self) -> bool:
        """Whether the transfer has `copies` exchange buffers.

        Encoded gradients need none unless they are delayed. A decode check needs one, from which blocks are sent again.
        """
        codec = self.exchange.codec
        if self.is_gradient_exchange:
            return codec is None or self.delay > 0
        return "buffer" in (self.sends_from, self.receives_into) or (codec is not None and codec.has_decode_check)


class FusedKernelPlan(msgspec.Struct, frozen=True):
    """A fused kernel of a program, with one generated function for each dtype.

    `numbers` are its host scalars, and `writes` the operands that it changes. It encodes the messages of one transfer,
    or decodes those of another. `delayed_operands` belong to the delayed exchange that is applied. A profiler shows
    `label`. `sends_weight_in_place`: the message may be the memory of the weight itself, which doesn't change until it
    was sent.
    """

    kernels: tuple[KernelPlan, ...]
    numbers: tuple[Number, ...]
    writes: tuple[str, ...]
    encodes: int | None
    decodes: int | None
    delayed_operands: tuple[str, ...]
    label: str
    sends_weight_in_place: bool = False

    @property
    def only_saves(self) -> bool:
        """Whether the kernel writes nothing but saved values."""
        return all(name.startswith("saved.") for name in self.writes)


class OperationPlan(msgspec.Struct, frozen=True):
    """A step of a stage: `kind` is compute (fused kernel `number`), start or finish (transfer `number`).

    `delayed`: it finishes a delayed exchange. `why` is the reason for its place, in words.
    """

    kind: str
    number: int
    delayed: bool
    why: str


class PathPlan(msgspec.Struct, frozen=True):
    """What one iteration does for these values of the predicates.

    `numbers` are definitions of host scalars, in order. `states` maps each scalar state to the scalar with its new
    value. `steps`: the user's optimizer runs. `captures` are scalars that a delayed block reads later: (block, name,
    value).
    """

    predicate_values: tuple[bool, ...]
    numbers: tuple[tuple[str, Number], ...]
    states: tuple[tuple[str, str], ...]
    stages: dict[str, tuple[OperationPlan, ...]]
    steps: bool
    captures: tuple[tuple[int, str, Number], ...] = ()


class ControlPlan(msgspec.Struct, frozen=True):
    """A predicate (compiler/ir/paths.py's Predicate).

    With kind `set` it is a new value of the scalar state `name`, for iterations in which predicate `parent` is true.
    """

    kind: str
    parent: int
    block: int = 0
    how: str = ""
    value: Number = None
    first: int = 0
    end: int | None = None
    delay: int = 0
    name: str = ""
    max_staleness: int = 0


class StatePlan(msgspec.Struct, frozen=True):
    """A state of a program. `initial` is None if a fused kernel computes it at attach."""

    name: str
    shape: str
    initial: Number = None


class SavedValuePlan(msgspec.Struct, frozen=True):
    """A value that one fused kernel stores for a later one. It has a copy for each iteration that can be in flight."""

    shape: str
    copies: int


class ProgramPlan(msgspec.Struct, frozen=True):
    """The program of a body without the exchange of gradients. The fields are those of compiler/ir/paths.py's PathBody.

    `settings` are the settings of the optimizer that it reads.
    """

    states: tuple[StatePlan, ...] = ()
    control: tuple[ControlPlan, ...] = ()
    transfers: tuple[TransferPlan, ...] = ()
    saved_values: tuple[SavedValuePlan, ...] = ()
    fused_kernels: tuple[FusedKernelPlan, ...] = ()
    start: tuple[int, ...] = ()
    paths: tuple[PathPlan, ...] = ()
    settings: tuple[str, ...] = ()
    self_weights: tuple[tuple[Any, int], ...] = ()
    async_applies: tuple[PathPlan, ...] = ()


class BodyPlan(msgspec.Struct, frozen=True):
    """The program of the parameters that `selector` matches and no earlier selector does.

    `replication` describes the weights after an iteration: `replicated` (equal on all workers), `local`, or `runs`
    (equal after each run of an `every` block). `staleness` is in iterations, -1 without a limit. For `min_eigenvalue`
    and `anchor` see compiler/analysis/summary.py.
    """

    selector: Any
    statement: str
    gradient: TransferPlan | None
    program: ProgramPlan | None
    replication: str
    staleness: int
    min_eigenvalue: float = -1.0
    anchor: str | None = None

    @property
    def has_replicated_gradient(self) -> bool:
        """Whether `.grad` is equal on all workers when backward() returns."""
        if self.gradient is not None or self.program is None or self.replication != "replicated":
            return self.gradient is not None
        return all(path.steps and path.stages.get("backward") for path in self.program.paths)

    @property
    def compensates_delay(self) -> bool:
        """Whether this is `relax gradients` with a program that compensates for its delay."""
        return self.statement.startswith("relax gradients") and self.staleness > 0 and self.program is not None

    @property
    def exchanges(self) -> tuple[ExchangePlan, ...]:
        """The exchange of gradients and those of the program."""
        gradient = () if self.gradient is None else (self.gradient.exchange,)
        return gradient + (() if self.program is None else tuple(t.exchange for t in self.program.transfers))

    @property
    def kernels(self) -> tuple[KernelPlan, ...]:
        fused = () if self.program is None else self.program.fused_kernels
        return tuple(k for part in (self.exchanges, fused) for user in part for k in user.kernels)


class ParameterPlan(msgspec.Struct, frozen=True):
    name: str
    shape: tuple[int, ...]
    dtype: str


class BucketPlan(msgspec.Struct, frozen=True):
    """Parameters of one body and dtype that are exchanged together, by name, in the order in which they are expected.

    `readers` are the modules that read them first in a forward. Only buckets of programs have some.
    """

    body: int
    parameters: tuple[str, ...]
    readers: tuple[str, ...] = ()


class FitPlan(msgspec.Struct, frozen=True):
    """The buckets that planner/search/bucket_fit.py chose for `workers` workers over `network`, in their order."""

    workers: int
    network: str
    gradients: tuple[BucketPlan, ...]
    programs: tuple[BucketPlan, ...]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """All that a worker needs to know of a plan, besides the binaries.

    `hash` covers the meaning of the plan (programs, sources of kernels, sizes of buckets) and no binaries. Workers
    compare it. `cpu` names the processor flags of the compiled kernels, or is empty without them. `architectures` are
    the GPUs that the plan has binaries for, and `launches` say how they run its kernels.

    Sizes of buckets are in bytes of gradients. A message of a piece has at most `piece_bytes`, or `few_piece_bytes` if
    that is more and a worker receives from few others at a time (schedule/routes.py).
    """

    format: int = FORMAT
    relaxc: str
    spec: str
    hash: str
    cpu: str
    seed: int
    bodies: tuple[BodyPlan, ...]
    first_bucket_bytes: int
    bucket_bytes: int
    coded_bucket_bytes: int
    piece_bytes: int
    connections: int = 1
    """TCP connections between two workers, over which messages are spread. 0 in a prediction: the best number."""
    parameters: tuple[ParameterPlan, ...] | None = None
    """None if the plan was compiled without a model."""
    few_piece_bytes: int = 0
    cautions: tuple[str, ...] = ()
    """Warnings that `attach` shows, about algorithms that need a long run or another setting."""
    fit: FitPlan | None = None
    """Only of a plan for one model, network and number of workers. Other plans have buckets of a fixed size."""
    architectures: tuple[str, ...] = ()
    launches: tuple[LaunchPlan, ...] = ()


def encode(manifest: Manifest) -> bytes:
    return msgspec.json.format(msgspec.json.encode(manifest), indent=2)


def decode(raw: bytes) -> Manifest:
    """Raise msgspec.DecodeError, or its subclass ValidationError, if `raw` is not a manifest of this version."""
    return msgspec.json.decode(raw, type=Manifest)
