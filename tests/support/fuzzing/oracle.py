"""Runs the interpreter to get the weights that real workers must have."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch

from fuzzing.case import Case, Loop
from fuzzing.training import DTYPES, Step, drawn, flat, gradient, learning_rate, make_optimizer
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.ir.program import Program
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.environment import Scope
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.model.training_objects import optimizer_state, setting_of
from relaxc.plan.parameters import Parameter


class Optimizers:
    """The case's torch optimizer, with an instance for each worker and parameter."""

    def __init__(self, loop: Loop, parameters: Sequence[Parameter]) -> None:
        pairs = [(worker, parameter) for worker in range(loop.workers) for parameter in parameters]
        self.tensors = {(worker, p): torch.zeros(p.elements, dtype=DTYPES[p.dtype]) for worker, p in pairs}
        self.instances = {key: make_optimizer(loop, [tensor]) for key, tensor in self.tensors.items()}

    def set_rates(self, step: int) -> None:
        for (_, parameter), optimizer in self.instances.items():
            optimizer.param_groups[0]["lr"] = learning_rate(parameter.index, step)

    def step(self, worker: int, parameter: Parameter, weight: Array, grad: Array) -> Array:
        tensor = self.tensors[worker, parameter].copy_(torch.from_numpy(weight))
        tensor.grad = torch.from_numpy(grad).to(tensor.dtype)
        self.instances[worker, parameter].step()
        return flat(tensor)

    def number(self, worker: int, parameter: Parameter, name: str) -> float | None:
        optimizer = self.instances[worker, parameter]
        return setting_of(optimizer, optimizer.param_groups[0], name)

    def state(self, worker: int, parameter: Parameter, name: str) -> Array:
        tensor = self.tensors[worker, parameter]
        state = optimizer_state(self.instances[worker, parameter], tensor, name)
        return flat(torch.zeros_like(tensor) if state is None else state)


class Oracle(Interpreter):
    """Interprets a case for one shard of each worker. A model that isn't sharded has the single shard 0.

    The language doesn't define which steps a loop skips after a non-finite gradient, or which elements relaxc replaces
    by zeros (worker/shared_skips.py). So the oracle takes these two decisions from the real workers.
    """

    def __init__(self, case: Case, program: Program, shard: int) -> None:
        self.case, self.shard = case, shard
        parts = [self.part_of(drawn(parameter)) for parameter in case.parameters]
        parameters = case.parameters
        if case.loop.sharded:
            parameters = [replace(p, shape=tuple(parts[p.index].shape), unsharded_shape=p.shape) for p in parameters]
        self.has_seen_non_finite = False
        """Whether a gradient has been non-finite so far, before or after its exchange."""
        super().__init__(
            program, parameters, case.loop.workers, SEED, list(map(flat, parts)), Optimizers(case.loop, parameters)
        )

    def part_of(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.tensor_split(2)[self.shard] if self.case.loop.sharded else tensor

    def follow(self, seen: Sequence[Step]) -> None:
        """Run one iteration. `seen` has each real worker's record of it."""
        self.seen = seen
        self.optimizer.set_rates(self.iteration)
        given = [[gradient(self.case.loop, p, w, self.iteration) for p in self.case.parameters] for w in self.everyone]
        self.has_bad_input = not all(each is None or each.isfinite().all() for row in given for each in row)
        self.iterate([[None if each is None else flat(self.part_of(each)) for each in row] for row in given])

    def _run_parameter(self, scope: Scope) -> Iterator[None]:
        run, index = super()._run_parameter(scope), scope.parameter.index
        next(run)  # runs until backward() returns
        self.has_seen_non_finite |= self.has_bad_input or not np.isfinite(scope.grad).all()
        for worker, seen in enumerate(self.seen):
            if seen.is_skipped[index] or (self.has_bad_input and seen.is_zero[index]):
                scope.grad[worker] = scope.tensor(0.0)
                scope.has_gradient[worker] &= not seen.is_skipped[index]
            elif self.has_bad_input:
                scope.grad[worker] = np.where(np.isfinite(scope.grad[worker]), scope.grad[worker], 0)
        yield from run
