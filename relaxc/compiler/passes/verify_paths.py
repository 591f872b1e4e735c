"""Check the invariants of paths. A violation is a bug of relaxc, not of the user's spec.

For example, every buffer is written before it is read, every exchange is started before it is finished, and the first
stage changes no state.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from relaxc.compiler.ir.paths import (
    FINITE,
    STORED,
    FusedKernel,
    Operation,
    Path,
    PathBody,
    Paths,
    Predicate,
    expressions,
)
from relaxc.compiler.ir.program import Apply, Optimizer, Reduce, reads, subexpressions
from relaxc.compiler.ir.verifier import VerifyError

OPERANDS = ("saved.", "buffer.")


def verify_paths(paths: Paths) -> Paths:
    """Return `paths`, or raise VerifyError."""
    for body in paths.bodies:
        for kernel in body.fused_kernels:
            _verify_kernel(body, kernel)
        for path in (*body.paths, *body.async_applies):
            _PathVerifier(body, path).run()
    return paths


def _require(condition: bool, violation: str) -> None:
    if not condition:
        raise VerifyError(violation)


def _reads(kernel: FusedKernel) -> set[str]:
    return {name for e in expressions(kernel) for name in reads(e)}


def operands(kernel: FusedKernel) -> set[str]:
    """The saved values and exchange buffers that `kernel` reads."""
    return {name for name in _reads(kernel) if name.startswith(OPERANDS)}


def _verify_kernel(body: PathBody, kernel: FusedKernel) -> None:
    _require(kernel.encodes is None or kernel.decodes is None, "a kernel encodes and decodes")
    _require(
        (kernel.encodes is None) == (kernel.value is None), "a kernel encodes without a value or without a transfer"
    )
    seen: set[str] = set()
    for let in kernel.lets:
        _require(let.name not in seen, f"let {let.name} is defined twice in a kernel")
        later = {other.name for other in kernel.lets} - seen
        _require(not later & reads(let.value), f"let {let.name} reads a later let")
        seen.add(let.name)
    targets = [store.target for store in kernel.stores]
    delayed = set(kernel.delayed_operands)
    _require(len(set(targets)) == len(targets), "a kernel stores to one target twice")
    _require(not delayed & set(targets), "a kernel uses one buffer for this and for an earlier iteration")
    _require(delayed <= operands(kernel), "a delayed operand is not read")
    for target in targets:
        _require(_exists(body, target), f"a store to {target}, which doesn't exist")
        _require(
            (_shape(body, target) == "cell") == kernel.computes_norm, f"{target} is stored by the wrong kind of kernel"
        )
    names = _reads(kernel)
    _require("arrived" not in names or kernel.decodes is not None, "a kernel reads a result but decodes none")
    _require("coded" not in names or kernel.encodes is not None, "a kernel reads its message but encodes none")
    _require("own_coded" not in names or kernel.decodes is not None, "a kernel reads its own message but decodes none")
    has_norm = any(isinstance(part, Reduce) for e in expressions(kernel) for part in subexpressions(e))
    _require(kernel.computes_norm or not has_norm, "a norm in a kernel for tensors")


def _exists(body: PathBody, name: str) -> bool:
    if name.startswith("saved."):
        return int(name.removeprefix("saved.")) < len(body.saved_values)
    if name.startswith("buffer."):
        return int(name.removeprefix("buffer.")) < len(body.transfers)
    return name in ("weight", "grad") or any(s.name == name and s.shape != "number" for s in body.states)


def _shape(body: PathBody, name: str) -> str:
    if name.startswith("saved."):
        return body.saved_values[int(name.removeprefix("saved."))].shape
    if name.startswith("buffer."):
        return body.transfers[int(name.removeprefix("buffer."))].shape
    return next((s.shape for s in body.states if s.name == name), "tensor")


@dataclass
class _PathVerifier:
    """Follows one path through all stages."""

    body: PathBody
    path: Path
    started: set[int] = field(default_factory=set)
    finished: set[int] = field(default_factory=set)
    finished_delayed: set[int] = field(default_factory=set)
    """Transfers of an earlier iteration."""
    encoded: set[int] = field(default_factory=set)
    written: set[str] = field(default_factory=set)

    def run(self) -> None:
        self.awaited_delayed = {
            o.number for _, stage in self.path.stages for o in stage if o.kind == "finish" and o.delayed
        }
        for stage, operations in self.path.stages:
            for operation in operations:
                match operation.kind:
                    case "compute":
                        self.compute(stage, self.body.fused_kernels[operation.number])
                    case "start":
                        self.start(operation.number)
                    case "finish":
                        self.finish(operation)
        for number in self.started - self.finished:
            _require(self.body.transfers[number].after >= 0, f"transfer {number} is never finished")
        self.scalars()

    def compute(self, stage: str, kernel: FusedKernel) -> None:
        delayed = set(kernel.delayed_operands)
        for name in operands(kernel) - delayed:
            available = name in self.written if name.startswith("saved.") else _number(name) in self.finished
            _require(available, f"{name} is read before it is written")
        for name in delayed:
            number, saved = _number(name), name.startswith("saved.")
            after = self.body.saved_values[number].after if saved else self.body.transfers[number].after
            _require(self.runs_after(after), f"{name} is read where its `after` doesn't run")
            available = saved or number in self.finished_delayed or number not in self.awaited_delayed
            _require(available, f"{name} is read before its exchange is finished")
        if kernel.decodes is not None:
            _require(kernel.decodes in self.finished, "a kernel decodes messages that have not arrived")
        if kernel.encodes is not None:
            _require(kernel.encodes not in self.encoded, "a transfer is encoded twice")
            self.encoded.add(kernel.encodes)
        targets = {store.target for store in kernel.stores}
        self.written |= targets
        _require(stage not in ("start", "deferred") or "grad" not in _reads(kernel), f"the stage {stage} reads grad")
        _require(stage != "start" or all(t.startswith(OPERANDS) for t in targets), "the first stage changes a state")

    def runs_after(self, block: int) -> bool:
        """Whether the `after` block runs in this path."""
        predicates = [step for step in self.body.control if isinstance(step, Predicate)]
        return any(
            value and predicate.kind == "apply" and predicate.block == block
            for predicate, value in zip(predicates, self.path.predicate_values, strict=True)
        )

    def start(self, number: int) -> None:
        _require(number not in self.started, f"transfer {number} starts twice")
        encodes = self.body.transfers[number].sends_from == "message"
        available = number in self.encoded if encodes else f"buffer.{number}" in self.written
        _require(available, f"transfer {number} starts without a value")
        self.started.add(number)

    def finish(self, operation: Operation) -> None:
        number, finished = operation.number, self.finished_delayed if operation.delayed else self.finished
        _require(number not in finished, f"transfer {number} is finished twice")
        _require(operation.delayed or number in self.started, f"transfer {number} is finished before it starts")
        finished.add(number)

    def scalars(self) -> None:
        """Host scalars are defined once, from host scalars."""
        names = [name for name, _ in self.path.numbers]
        _require(len(set(names)) == len(names), "a host scalar is defined twice")
        for state, name in self.path.states:
            _require(name in names, f"state {state} has no last value")
        for name, e in self.path.numbers:
            for part in subexpressions(e):
                has_tensor = (
                    isinstance(part, Reduce)
                    or (isinstance(part, Optimizer) and part.tensor)
                    or (isinstance(part, Apply) and part.function in (STORED, FINITE))
                )
                _require(not has_tensor, f"host scalar {name} reads a tensor")


def _number(name: str) -> int:
    """N of `saved.N` or `buffer.N`."""
    return int(name.partition(".")[2])
