"""Paths: the programs that the runtime executes, one for each combination of blocks that run in an iteration.

Before an iteration, the host decides which blocks run: whether an `every` is due, which phase it is, whether a delayed
result is applied. Each decision is a *predicate*. Their values choose a *path*, which has no blocks: a list of
exchanges and of *fused kernels*, which do all arithmetic between two exchanges.

compiler/passes/ makes the paths, in this order: specialize.py (one straight-line program for each combination of
predicate values), fusion.py (groups of operations between exchanges), fused_kernels.py (a kernel for each group) and
placement.py (the stage of the iteration in which it runs). tests/support/path_runner.py executes paths in numpy.

A fused kernel reads and writes these names:
- `weight`, `grad` and states;
- `saved.N`: a value that one fused kernel stores for a later one;
- `buffer.N`: the exchange buffer of transfer N, with the value to send or the result;
- `arrived`: the decoded result of the exchange whose messages the kernel decodes;
- `coded`: the decoded value of the message that the kernel encodes;
- `own_coded`: the decoded value of the worker's own message, in a kernel that decodes those of all neighbours.
All other names (`lr`, `t`, `self_weight.N`, states that are host scalars) are numbers that the host passes to the
kernel.

Two functions exist in fused kernels only, where a value is read after it was assigned in the same kernel: `stored(e)`
is e rounded to the dtype of the parameter, and `finite(e, old)` is e, or `old` where e is not finite.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from relaxc.compiler.ir.program import Exchange, Expression, Let, Selector, State
from relaxc.compiler.syntax.source import Span
from relaxc.protocol.topology.topology import Topology

STORED, FINITE = "stored", "finite"


@dataclass(frozen=True)
class Predicate:
    """A decision of the host before an iteration, about one block.

    `kind` is
    - every: the block is due, by `how` and `period` (see Every in program.py);
    - phase: the phase is active, from run `first` to run `end` of the enclosing block;
    - apply: a result is applied whose exchange started `delay` iterations ago, or, with the delay ASYNC, has completed;
      if `max_staleness` is not 0, the worker waits for it after that many iterations;
    - start: an `after async` starts its exchanges, because none are in flight and no result is applied now.

    `parent` is the predicate of the enclosing block, -1 for the body. A predicate of kind every, phase or start is
    true only if its parent is true; one of kind apply does not depend on it.
    """

    kind: str
    parent: int
    block: int
    how: str = ""
    period: Expression | None = None
    first: int = 0
    end: int | None = None
    delay: int = 0
    max_staleness: int = 0


@dataclass(frozen=True)
class ScalarUpdate:
    """A new value of a state that is a host scalar, if the predicate `predicate` is true (-1: always)."""

    name: str
    value: Expression
    predicate: int


Control = tuple[Predicate | ScalarUpdate, ...]
"""The host evaluates this list in order. The values of its predicates choose the path."""


@dataclass(frozen=True)
class Transfer:
    """An exchange in a path.

    `exchange` has the codec and `encoding_id` of the message, also if the spec encodes the value itself by `encode`;
    then `pre_encoded` is true, the value is encoded only once, and every worker receives the messages of all others.
    Without a codec the exchange is an all-reduce of plain numbers; its result is the sum, which a fused kernel divides
    for a mean.

    `sends_from` is "message" if the fused kernel before the exchange encodes the messages, and "buffer" if it stores
    the value in `buffer.N`. `receives_into` is "message" if the fused kernel behind the exchange decodes the messages,
    and "buffer" if the runtime puts the result into `buffer.N`. The latter is used for delayed results, all-reduces,
    routes other than `all`, and codecs with `near` and feedback. A codec with `near` may need the encoded value in
    `buffer.N` even if `sends_from` is "message": it is the decode reference, or is sent again if a decode check fails.

    `block` is the block that contains the exchange; the number of its runs is the round r, which selects the
    neighbours. `after` is the block of the `after` that reads the result (-1: none). There are `copies` buffers, so
    that several exchanges can be in flight; round r uses number r % copies. `asynchronous` tells that the `after` is
    async: the round is then the number of exchanges that this worker has started, and there is one copy. `shape` is
    that of the value.
    """

    exchange: Exchange
    pre_encoded: bool
    sends_from: str
    receives_into: str
    block: int
    copies: int
    after: int = -1
    shape: str = "tensor"
    asynchronous: bool = False

    @property
    def has_buffer(self) -> bool:
        """Whether the transfer has an exchange buffer."""
        codec = self.exchange.codec
        return "buffer" in (self.sends_from, self.receives_into) or (codec is not None and codec.guard is not None)


@dataclass(frozen=True)
class Store:
    """An assignment at the end of a fused kernel. `target` is weight, grad, a state, saved.N or buffer.N. A state keeps
    its old elements where the new ones are not finite.
    """

    target: str
    value: Expression


@dataclass(frozen=True)
class FusedKernel:
    """A generated function. It reads its operands, computes `lets` in order, and then writes `stores`.

    `encodes` is the transfer whose messages it encodes, with the value `value`; `decodes` is the transfer whose
    messages it decodes. Only one of them can be set. `near` is the decode reference, if the codec needs one.
    `delayed_operands` are those of its saved.N and buffer.N that belong to the earlier iteration whose result is
    applied. If `computes_norm`, the kernel reduces tensors to norms and stores parameter scalars only.
    """

    lets: tuple[Let, ...]
    stores: tuple[Store, ...]
    encodes: int | None = None
    value: Expression | None = None
    decodes: int | None = None
    delayed_operands: tuple[str, ...] = ()
    computes_norm: bool = False
    near: Expression | None = None


@dataclass(frozen=True)
class Operation:
    """One step of a path. `kind` is compute (run fused kernel `number`), start (start transfer `number`) or finish
    (wait for transfer `number`). `delayed` marks the finish of an exchange from an earlier iteration. `reason` says for
    `relaxc explain` why the operation is in its stage.
    """

    kind: str
    number: int
    delayed: bool = False
    reason: str = ""


STAGES = ("start", "backward", "pre_step", "post_step", "deferred")
"""The stages of an iteration:
- start: after the previous iteration, or at attach;
- backward: when backward has computed all gradients, before it returns;
- pre_step and post_step: in optimizer.step(), before and after the user's optimizer;
- deferred: when the weights are next read, usually by the next forward.
"""


@dataclass(frozen=True)
class Path:
    """The operations of an iteration in which the predicates have these values.

    `stages` are the operations by stage. `numbers` are definitions of host scalars, in order; each name is assigned
    once. `states` maps the states that are host scalars to the names of their new values. `steps` tells whether the
    user's optimizer runs. `captures` are (block, name, value): host scalars that the `after` of that block will read
    when its result is applied.
    """

    predicate_values: tuple[bool, ...]
    numbers: tuple[tuple[str, Expression], ...]
    states: tuple[tuple[str, str], ...]
    stages: tuple[tuple[str, tuple[Operation, ...]], ...]
    steps: bool
    captures: tuple[tuple[int, str, Expression], ...] = ()

    def stage(self, name: str) -> tuple[Operation, ...]:
        return dict(self.stages).get(name, ())


@dataclass(frozen=True)
class SavedValue:
    """A value that one fused kernel stores for a later one.

    `shape` is that of the value. `after` is the block of the `after` that reads it in a later iteration, -1 if it is
    read in the same iteration. Of its `copies`, round r of the enclosing block uses number r % copies.
    """

    shape: str
    copies: int
    after: int = -1


@dataclass(frozen=True)
class GradientExchange:
    """The first exchange of a body that begins with `grad = mean(grad, ...)`, or with its delayed form. It is not part
    of the paths: the runtime exchanges each bucket of gradients as soon as backward has computed it.
    """

    exchange: Exchange
    delay: int


@dataclass(frozen=True)
class PathBody:
    """The paths of one body of the program.

    `paths` is empty if only the exchange of gradients and the user's step are left. `start` are the fused kernels that
    compute the initial values of states at attach. The host scalar `self_weight.N` is the worker's own weight in the
    topology `self_weights[N]`, in the round of the block beside it. `async_applies` has a path for each `after async`,
    for a result that is applied outside of an iteration.
    """

    selector: Selector
    gradient: GradientExchange | None
    states: tuple[State, ...]
    control: Control
    transfers: tuple[Transfer, ...]
    saved_values: tuple[SavedValue, ...]
    fused_kernels: tuple[FusedKernel, ...]
    start: tuple[int, ...]
    paths: tuple[Path, ...]
    span: Span | None = None
    self_weights: tuple[tuple[Topology, int], ...] = ()
    async_applies: tuple[Path, ...] = ()


@dataclass(frozen=True)
class Paths:
    bodies: tuple[PathBody, ...]


def expressions(kernel: FusedKernel) -> Iterator[Expression]:
    """All expressions that a fused kernel computes."""
    yield from (let.value for let in kernel.lets)
    yield from (store.value for store in kernel.stores)
    yield from (e for e in (kernel.value, kernel.near) if e is not None)
