"""A case of the fuzzer. Its file is a spec whose first line is a comment that describes the training in JSON."""

from dataclasses import dataclass

import msgspec

from relaxc.compiler import pipeline
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.ir.verifier import verify
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter

STEPS = 11


class Loop(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The model and the training loop of a case."""

    workers: int = 2
    parameters: tuple[tuple[tuple[int, ...], str], ...] = (((3, 5), "f32"),)
    """The shape and the dtype of each parameter."""
    resume: int = 0
    """The number of steps before the checkpoint from which a second run resumes, or 0 for no second run."""
    ddp: bool = False
    """Whether the loop uses the DDP wrapper instead of `attach`."""
    hosts: bool = False
    """Whether each worker is a host with two processes."""
    sharded: bool = False
    """Whether each worker is a replica that FSDP2 shards over two processes."""
    adam: bool = False
    two_optimizers: bool = False
    scaler: bool = False
    non_finite: bool = False
    """Whether one worker has Inf in a gradient in one step, and NaN in another."""
    unused: bool = False
    """Whether some parameters lack a gradient in some steps."""
    accumulates: bool = False
    evaluates: bool = False
    """Whether the loop enters `consensus()` and reads the metrics between some steps."""
    small_buckets: bool = False

    @property
    def processes_per_worker(self) -> int:
        return 2 if self.hosts or self.sharded else 1


@dataclass(frozen=True)
class Case:
    loop: Loop
    spec: str

    @classmethod
    def parse(cls, text: str) -> Case:
        """Read the text of a case. A plain spec gets the default loop."""
        if not text.startswith("# {"):
            return cls(Loop(), text)
        head, _, spec = text.partition("\n")
        return cls(msgspec.json.decode(head.removeprefix("#"), type=Loop), spec)

    def __str__(self) -> str:
        return f"# {msgspec.json.encode(self.loop).decode()}\n{self.spec}"

    @property
    def parameters(self) -> list[Parameter]:
        return [Parameter(n, f"p{n}", shape, dtype) for n, (shape, dtype) in enumerate(self.loop.parameters)]

    def checked(self) -> CheckedProgram:
        """Return the program. Raises SpecError if `relaxc check` refuses the spec."""
        checked = pipeline.to_accepted(pipeline.to_spec(Source("case.relax", self.spec), {}), [self.loop.workers])
        verify(checked.program)
        return checked
