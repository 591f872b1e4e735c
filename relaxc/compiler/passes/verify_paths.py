"""Checks the invariants of the paths that build_paths.py has made."""

from dataclasses import dataclass, field

from relaxc.compiler.ir.paths import ARRIVED, CODED, OWN_CODED, FusedKernel, PathBody, Paths, expressions
from relaxc.compiler.ir.program import Reduce, reads, subexpressions
from relaxc.compiler.ir.verifier import require
from relaxc.plan.enums import ControlKind, Endpoint, OperandKind, OperationKind, Shape, Stage
from relaxc.plan.manifest import GRAD, Operand, OperationPlan, PathPlan, predicates_of


def verify_paths(paths: Paths) -> Paths:
    """Return `paths`, or raise VerifyError.

    A violation is a bug of relaxc, not of the user's spec. For example, every buffer is written before it is read,
    every exchange is started before it is finished, and the first stage changes no state.
    """
    for body in paths.bodies:
        for kernel in body.fused_kernels:
            _verify_kernel(body, kernel)
        for path in (*body.paths, *body.async_applies):
            _PathVerifier(body, path).run()
    return paths


def _operands(body: PathBody, kernel: FusedKernel) -> set[Operand]:
    """The operands that `kernel` reads."""
    return {body.operands[name] for e in expressions(kernel) for name in reads(e) if name in body.operands}


def _verify_kernel(body: PathBody, kernel: FusedKernel) -> None:
    require(kernel.encodes is None or kernel.decodes is None, "a kernel encodes and decodes")
    require(
        (kernel.encodes is None) == (kernel.value is None), "a kernel encodes without a value or without a transfer"
    )
    seen: set[str] = set()
    for let in kernel.lets:
        require(let.name not in seen, f"let {let.name} is defined twice in a kernel")
        later = {other.name for other in kernel.lets} - seen
        require(not later & reads(let.value), f"let {let.name} reads a later let")
        seen.add(let.name)
    targets = [store.target for store in kernel.stores]
    delayed = set(kernel.delayed_operands)
    operands = _operands(body, kernel)
    require(len(set(targets)) == len(targets), "a kernel stores to one target twice")
    require(not delayed & set(targets), "a kernel uses one buffer for this and for an earlier iteration")
    require(delayed <= operands, "a delayed operand is not read")
    for target in targets:
        require(target in body.shapes, f"a store to {target}, which doesn't exist")
        is_scalar = body.shapes[target] == Shape.PARAMETER_SCALAR
        require(is_scalar == kernel.writes_scalars, f"{target} is stored by the wrong kind of kernel")
    require(ARRIVED not in operands or kernel.decodes is not None, "a kernel reads a result but decodes none")
    require(CODED not in operands or kernel.encodes is not None, "a kernel reads its message but encodes none")
    require(OWN_CODED not in operands or kernel.decodes is not None, "a kernel reads its own message but decodes none")
    has_norm = any(isinstance(part, Reduce) for e in expressions(kernel) for part in subexpressions(e))
    require(kernel.writes_scalars or not has_norm, "a norm in a kernel for tensors")


@dataclass
class _PathVerifier:
    """Follows one path through all stages."""

    body: PathBody
    path: PathPlan
    started: set[int] = field(default_factory=set)
    finished: set[int] = field(default_factory=set)
    finished_delayed: set[int] = field(default_factory=set)
    """Transfers of an earlier iteration."""
    encoded: set[int] = field(default_factory=set)
    written: set[Operand] = field(default_factory=set)

    def run(self) -> None:
        self.awaited_delayed = {o.number for stage in self.path.stages.values() for o in stage if o.delayed}
        for stage, operations in self.path.stages.items():
            for operation in operations:
                match operation.kind:
                    case OperationKind.COMPUTE:
                        self.compute(stage, self.body.fused_kernels[operation.number])
                    case OperationKind.START:
                        self.start(operation.number)
                    case OperationKind.FINISH:
                        self.finish(operation)
        for number in self.started - self.finished:
            require(self.body.transfers[number].after >= 0, f"transfer {number} is never finished")
        self.scalars()

    def compute(self, stage: Stage, kernel: FusedKernel) -> None:
        delayed = set(kernel.delayed_operands)
        operands = _operands(self.body, kernel)
        for name in operands - delayed:
            if name.is_temporary:
                available = name in self.written if name.kind == OperandKind.SAVED else name.number in self.finished
                require(available, f"{name} is read before it is written")
        for name in delayed:
            number = name.number
            saved = name.kind == OperandKind.SAVED
            after = self.body.saved_values[number].after if saved else self.body.transfers[number].after
            require(self.runs_after(after), f"{name} is read where its `after` doesn't run")
            available = saved or number in self.finished_delayed or number not in self.awaited_delayed
            require(available, f"{name} is read before its exchange is finished")
        if kernel.decodes is not None:
            require(kernel.decodes in self.finished, "a kernel decodes messages that have not arrived")
        if kernel.encodes is not None:
            require(kernel.encodes not in self.encoded, "a transfer is encoded twice")
            self.encoded.add(kernel.encodes)
        targets = {store.target for store in kernel.stores}
        self.written |= targets
        require(stage not in (Stage.START, Stage.END_OF_STEP) or GRAD not in operands, f"the stage {stage} reads grad")
        require(stage != Stage.START or all(t.is_temporary for t in targets), "the first stage changes a state")

    def runs_after(self, block: int) -> bool:
        """Whether the `after` block runs in this path."""
        predicates = predicates_of(self.body.control)
        return any(
            value and predicate.kind == ControlKind.APPLY and predicate.block == block
            for predicate, value in zip(predicates, self.path.predicate_values, strict=True)
        )

    def start(self, number: int) -> None:
        require(number not in self.started, f"transfer {number} starts twice")
        encodes = self.body.transfers[number].sends_from == Endpoint.MESSAGE
        available = number in self.encoded if encodes else Operand.buffer(number) in self.written
        require(available, f"transfer {number} starts without a value")
        self.started.add(number)

    def finish(self, operation: OperationPlan) -> None:
        number = operation.number
        finished = self.finished_delayed if operation.delayed else self.finished
        require(number not in finished, f"transfer {number} is finished twice")
        require(operation.delayed or number in self.started, f"transfer {number} is finished before it starts")
        finished.add(number)

    def scalars(self) -> None:
        """Check that each CPU scalar is defined once, and that each state has a last value."""
        names = [name for name, _ in self.path.numbers]
        require(len(set(names)) == len(names), "a CPU scalar is defined twice")
        for state, name in self.path.states:
            require(name in names, f"state {state} has no last value")
