"""The data types of routes: kernels, messages, operations and phases.

A route gives each worker a list of phases, and each phase is a list of operations in order. All workers have the same
number of phases, and a message is received in a later phase than the one in which it is sent. The exchange queue runs
the phases of several pieces in a pipeline, so this rule keeps workers from waiting for each other in a circle.
The tests check this rule for every route with tests/support/route_verifier.py.

Two messages between the same two workers in the same direction have different tags. NCCL has no tags, so each message
is also received in the very next phase, and in the order in which it was sent.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from relaxc.kinds import ExchangeKind


@dataclass(frozen=True)
class Kernel:
    """A fused computation on the blocks of one chunk.

    A kernel computes

        value = sum of the decoded input messages, each times its weight if `weighted`,
                or the tensor       if there are no inputs
                * 1/workers         if `averages`
                + residual          if `residual`

    The inputs are added in the given order. The tensor is the operand `value`: a gradient or an exchange buffer. If
    `decodes`, the kernel writes `value` to the tensor. Otherwise it encodes `value` to the output message and, if
    `residual`, stores the compression error: residual = value - decoded(output), for finite elements.

    A codec with a decode reference decodes near the value that the tensor held before.
    """

    name: str
    inputs: str
    """The number of input messages: "none", "one" or "many"."""
    averages: bool
    residual: bool
    owner: bool
    """Whether the residual and the dither key belong to the chunk's owner (for the mean), not to the worker."""
    decodes: bool = False
    contributes: bool = False
    """Whether it encodes the contribution of this worker. `feedback = worker` applies to this kernel."""
    weighted: bool = False
    checks: bool = False
    """Whether it is a decode check. It computes no value. For each block of its input it writes a byte: 1 if the block
    must be sent again, because it can't be decoded near the value that the tensor holds."""

    @property
    def reads_tensor(self) -> bool:
        return self.inputs == "none"

    @property
    def label(self) -> str:
        """The name in a profile."""
        if self.checks:
            return "check"
        return "decode" if self.decodes else "encode" if self.contributes else "reduce"


@dataclass(frozen=True)
class Message:
    """A message about one chunk. Together with the rank that made it, it identifies a buffer."""

    stage: int
    """Distinguishes the messages that one worker makes of a chunk; 0 is its contribution. For "check" it is the rank
    whose message was checked, for "values" the rank that receives them."""
    chunk: int
    kind: str = "code"
    """"code": the encoded chunk. "check": the result of a decode check, one byte per block.
    "values": the uncompressed blocks that failed the check."""


@dataclass(frozen=True)
class Run:
    """Run a kernel on a chunk."""

    kernel: str
    chunk: int
    inputs: tuple[tuple[int, Message], ...] = ()
    """The rank that made each input, and the message."""
    output: Message | None = None
    """None where the kernel decodes."""
    resent: tuple[tuple[int, Message] | None, ...] = ()
    """For each input, the message with the blocks that were sent again."""


@dataclass(frozen=True)
class Send:
    """Send a message to `peer`. "values" are the blocks of this worker's message that failed the check at `peer`."""

    message: Message
    made_by: int
    peer: int
    tag: int


@dataclass(frozen=True)
class Receive:
    """Wait for a message from `peer`. It was made by `made_by`, which may be another rank."""

    message: Message
    made_by: int
    peer: int
    tag: int


RouteOperation = Run | Send | Receive
Phase = tuple[RouteOperation, ...]


@dataclass(frozen=True)
class Route:
    """How a mean or sum is exchanged."""

    name: str
    phases: Callable[[int, int], tuple[Phase, ...]]
    """Returns the phases of a worker, by its rank and the number of workers."""
    mean_kernels: Callable[[str], tuple[Kernel, ...]]
    """Returns the kernels of a mean, by its `feedback`."""
    tags: int
    """How many tags a piece uses."""
    encodings: int
    """How often a value is encoded between a contribution and the result."""
    sentences: tuple[str, ...]
    """Describe the route. {code} stands for the codec, {when} for when it starts and who does it."""
    whole: bool = False
    """Whether a piece is a single chunk, which every worker receives from every other."""

    def describe(self, kind: ExchangeKind, when: str) -> tuple[str, ...]:
        """Describe a "mean" or "sum". `when` is the subject of the first sentence, such as "each worker"."""
        sentences = tuple(sentence.replace("{when}", when) for sentence in self.sentences)
        if kind == ExchangeKind.MEAN:
            return sentences
        return tuple(sentence.replace(_DIVIDES, "").replace(" mean", " sum") for sentence in sentences)

    def kernels(self, feedback: str, kind: ExchangeKind = ExchangeKind.MEAN) -> tuple[Kernel, ...]:
        """The kernels of a "mean" or "sum". A sum has the same kernels without the division."""
        kernels = self.mean_kernels(feedback)
        return kernels if kind == ExchangeKind.MEAN else tuple(replace(k, averages=False) for k in kernels)


WHEN = "as soon as the gradients of a bucket are ready, each worker"
_DIVIDES = " divides,"
