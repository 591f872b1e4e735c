"""Finds the habits of a script that work with DDP, but not with a plan that has a delay or local steps."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from relaxc.choice.pending_copy import PendingCopy
from relaxc.protocol.weight_prediction import momentum_warnings
from relaxc.training.comm.collectives import count_user_calls
from relaxc.training.model.callbacks import weak_call
from relaxc.training.model.sharded_parameter import local_part
from relaxc.training.model.step_watchers import closure_of
from relaxc.training.model.training_objects import TrainingObjects, parameters_of
from relaxc.training.runner.misuse import MasterWeights
from relaxc.training.runner.writes import take_sample
from relaxc.training.worker.hooks import ModuleHook, Step

STEPS_FOR_HABITS = 2
"""`HabitFinder` needs this many steps to find a `ScriptHabit`."""


class ScriptHabit(StrEnum):
    """A habit that rules out the plans with a delay or local steps. NO_MOMENTUM rules out only delayed gradients."""

    COMMUNICATES = "the optimizer makes collective calls"
    MASTER_WEIGHTS = "the optimizer keeps a copy of the weights"
    EVALUATES_OTHER_WEIGHTS = "the optimizer has a method eval(), which changes the weights"
    SEVERAL_CLOSURES = "the optimizer calls its closure several times in a step"
    CHANGES_WEIGHTS = "the script changes the weights between a forward pass and its step"
    HALF_WEIGHTS = "the weights are in float16 under a GradScaler"
    COMPILED = "module.compile() has compiled the model with its hooks"
    JOINS = "the script uses join()"
    PASS_WITHOUT_GRADIENTS = "each step has a forward pass under no_grad(), which would see old weights"
    NO_MOMENTUM = "the optimizer has no momentum"


class HabitFinder:
    """Watches the steps of one model for a `ScriptHabit`. It never waits for an accelerator."""

    def __init__(self, module: nn.Module, group: dist.ProcessGroup, weights: list[nn.Parameter]) -> None:
        self._group = group
        self._weights = weights
        self._seen: set[ScriptHabit] = set()
        self._fingerprint: tuple[list[int], torch.Tensor] | None = None
        self._changes: deque[PendingCopy] = deque()
        """For the steps that the accelerator hasn't finished, whether the script has changed the weights."""
        self._copies: list[PendingCopy] | None = None
        self._keeps_copy: bool | None = None
        self._calls = self._closures = self._steps = 0
        self._is_in_pass = self._has_pass_without_gradients = False
        self._steps_with_such_a_pass = 0
        self._optimizers = weakref.WeakSet[Optimizer]()
        # A script may call the parts of its model directly, as for the embeddings of a contrastive loss.
        hook = ModuleHook(_call_unless_compiling, weak_call(self.before_call))
        self._handles = [part.register_forward_pre_hook(hook) for part in (module, *module.children())]

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def watch(self, optimizer: Optimizer) -> None:
        """Watch the steps of an optimizer, beginning with the step that it is about to make."""
        if optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            self._handles.append(optimizer.register_step_pre_hook(weak_call(self._pre_step)))
            self._handles.append(optimizer.register_step_post_hook(weak_call(self._post_step)))

    def begin_step(self) -> None:
        self._steps_with_such_a_pass = self._steps_with_such_a_pass + 1 if self._has_pass_without_gradients else 0
        self._has_pass_without_gradients = False
        self._fingerprint = self._take_fingerprint()

    def set_in_pass(self, is_in_pass: bool) -> None:
        """Note that a training pass begins or ends. Reentrant checkpointing uses no_grad() within such a pass."""
        self._is_in_pass = is_in_pass

    def before_call(self) -> None:
        if not torch.is_grad_enabled() and not self._is_in_pass:
            self._has_pass_without_gradients = True

    def habits(self, training: TrainingObjects) -> list[ScriptHabit] | None:
        """Return the habits of the script, or None while the finder has seen too few steps."""
        self._read_changes()
        if self._steps - len(self._changes) < STEPS_FOR_HABITS:
            return None
        optimizers = training.optimizers
        self._look_for_copies(optimizers)
        if self._keeps_copy is None:
            return None
        has_half_weights = any(weight.dtype == torch.float16 for weight in self._weights)
        found = {
            ScriptHabit.MASTER_WEIGHTS: self._keeps_copy,
            ScriptHabit.EVALUATES_OTHER_WEIGHTS: any(callable(getattr(each, "eval", None)) for each in optimizers),
            ScriptHabit.HALF_WEIGHTS: training.scaler is not None and has_half_weights,
            ScriptHabit.COMPILED: getattr(training.model, "_compiled_call_impl", None) is not None,
            ScriptHabit.PASS_WITHOUT_GRADIENTS: self._steps_with_such_a_pass >= STEPS_FOR_HABITS,
            ScriptHabit.NO_MOMENTUM: bool(momentum_warnings([(o, g) for o in optimizers for g in o.param_groups])),
        }
        return [habit for habit in ScriptHabit if habit in self._seen or found.get(habit)]

    def _take_fingerprint(self) -> tuple[list[int], torch.Tensor]:
        """Return the weights' version counters, and some elements, since the counters miss changes through `.data`."""
        local = list(map(local_part, self._weights))
        return [weight._version for weight in local], take_sample(local)  # noqa: SLF001

    def _read_changes(self) -> None:
        while self._changes and self._changes[0].has_arrived():
            if self._changes.popleft().value:
                self._seen.add(ScriptHabit.CHANGES_WEIGHTS)

    def _look_for_copies(self, optimizers: Sequence[Optimizer]) -> None:
        """Compare the optimizers' states with the weights. On an accelerator, a later call gets the result."""
        if self._copies is None:
            self._copies = [
                PendingCopy(is_copy) for optimizer in optimizers for is_copy in _compare_with_states(optimizer)
            ]
        if all(flag.has_arrived() for flag in self._copies):
            self._keeps_copy, self._copies = any(flag.value for flag in self._copies), None

    @_disable_dynamo
    def _pre_step(self, _optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Step | None:
        if (old := self._fingerprint) is not None:
            versions, sample = self._take_fingerprint()
            self._changes.append(PendingCopy((sample != old[1]).any() | (versions != old[0])))
            self._read_changes()
        self._calls = count_user_calls(self._group)
        self._closures = 0
        closure = closure_of(args, kwargs)
        if closure is None:
            return None

        def counted() -> Any:
            loss = closure()
            self._calls = count_user_calls(self._group)  # not the closure's calls
            self._closures += 1
            return loss

        return (args[0], counted, *args[2:]), {key: value for key, value in kwargs.items() if key != "closure"}

    @_disable_dynamo
    def _post_step(self, *_: Any) -> None:
        self._steps += self._fingerprint is not None  # once for all optimizers
        self._fingerprint = None
        if count_user_calls(self._group) > self._calls:
            self._seen.add(ScriptHabit.COMMUNICATES)
        if self._closures > 1:
            self._seen.add(ScriptHabit.SEVERAL_CLOSURES)


def _call_unless_compiling(call: Callable[[], None], *_: Any) -> None:
    if not torch.compiler.is_compiling():
        call()


def _compare_with_states(optimizer: Optimizer) -> list[torch.Tensor]:
    with_state = [parameter for parameter in parameters_of(optimizer) if parameter in optimizer.state]
    largest = max(with_state, key=lambda parameter: local_part(parameter).numel(), default=None)
    return [] if largest is None else list(MasterWeights(optimizer, largest).compare().values())
