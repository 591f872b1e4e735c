"""The two kinds of models that a wrapper or `fully_shard` trains: with a named spec, or with the run's choice.

Both kinds have the same methods for the wrapper. `ModelWithChoice` is the only implementation of `ChosenModel`, the
interface that relaxc/choice/ uses. Its `attacher` is None while torch's own exchange runs.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

import relaxc
from relaxc.adapters.chosen_plan import ChosenPlan
from relaxc.adapters.loop.attacher import Attacher
from relaxc.adapters.loop.optimizers import count_as_newest, find_optimizers, find_scalers
from relaxc.adapters.loop.step_watchers import closure_of, watch_steps
from relaxc.adapters.torch_exchange import TorchExchange
from relaxc.choice import suitability
from relaxc.choice.chooser import Chooser, chooser_for
from relaxc.choice.equalize import make_equal_if_different
from relaxc.choice.fallback import Fallback
from relaxc.choice.given_plan import GivenPlanObserver
from relaxc.choice.leaving import leave_plan
from relaxc.choice.model import ChosenModel, WatchedModel
from relaxc.choice.observer import Timekeeper
from relaxc.choice.times import StepSample
from relaxc.errors import ExchangeError, ModelError, RelaxError
from relaxc.log import logger
from relaxc.planner.measurements import DDP
from relaxc.planner.precisions import Candidate
from relaxc.run_environment import note_attached
from relaxc.training.model.callbacks import unfrozen, weak_call
from relaxc.training.model.parameters import read_parameters
from relaxc.training.model.sharded_parameter import Fragment, drop_gathered_weights, is_sharded, uses_fsdp
from relaxc.training.model.training_objects import TrainingObjects
from relaxc.training.plan import Plan
from relaxc.training.session import AttachedPlan
from relaxc.training.state.in_optimizer import forget_loads, loaded_entry
from relaxc.training.worker.guard import give_up
from relaxc.training.worker.misuse import is_capturing
from relaxc.training.worker.worker import Worker

JOINS_OPTIMIZER = (
    "Join has an optimizer beside the model, whose steps would wait for ever after an error of a plan. "
    "`--spec four_bits` trains this script with a plan"
)
USES_SIDE_STREAM = (
    "the script trains on a side stream, as it does before it captures a CUDA graph, in which no plan can run. "
    "If it captures no graph, `--spec four_bits` trains it with a plan"
)


class GivenModel(WatchedModel):
    """A model with the user's plan. `arguments` are the keyword arguments of `Plan.attach`."""

    def __init__(self, module: nn.Module, plan: Plan, arguments: Mapping[str, Any], advises: bool) -> None:
        super().__init__(module)
        self.plan = plan
        self.attacher = Attacher(module, plan, arguments, advises)
        self._has_members = arguments.get("membership") is not None
        self._observer: GivenPlanObserver | None = None

    @property
    def group(self) -> dist.ProcessGroup:
        return self.attacher.group

    @property
    def worker(self) -> Worker | None:
        return self.attacher.worker

    @property
    def relaxed(self) -> AttachedPlan:
        return self.attacher.relaxed or self.attach({})

    def attach(self, arguments: Mapping[str, Any]) -> AttachedPlan:
        return self.attacher.attach(arguments)

    def detach(self) -> None:
        self.attacher.detach()

    def before_call(self, args: tuple[Any, ...], kwargs: dict[str, Any], exchanges: bool) -> None:
        if not torch.is_grad_enabled():
            return
        self.attacher.before_training_pass(args, kwargs)
        if self.worker is not None and not self._has_members:  # Members have no common steps and no common store.
            self._observer = self._observer or GivenPlanObserver(self)
            self._observer.before_pass(self)
        self.exchanges = exchanges

    def after_call(self) -> None:
        pass

    def set_sync(self, exchanges: bool, once: bool = True) -> None:
        self.attacher.set_sync(exchanges, once)

    def before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.attacher.before_step(optimizer, args, kwargs)

    def before_join(self, refuse: Callable[[], None], has_other_joinables: bool) -> None:
        refuse()

    def after_join(self) -> None:
        pass

    def fail(self, error: RelaxError) -> None:
        raise error


class ModelWithChoice(ChosenModel):
    """A model that torch's own `exchange` trains, unless the run has chosen a plan.

    With an `obstacle`, no plan can train the model, and only its steps are timed.
    """

    def __init__(
        self, module: nn.Module, exchange: TorchExchange, arguments: Mapping[str, Any], obstacle: str = ""
    ) -> None:
        super().__init__(module, exchange.name, obstacle, bool(arguments.get("offload")))
        self.attacher: Attacher | None = None
        self._exchange = exchange
        self._arguments = dict(arguments)
        self._observer: Chooser | Timekeeper | None = None
        self._is_in_pass = self._seemed_to_evaluate = False
        weakref.finalize(self, watch_steps(weak_call(self.before_step)).remove)

    def start_observer(self) -> Chooser | Timekeeper:
        """Return the observer of this model. The first call is collective."""
        if self._observer is None:
            self.obstacle = self.obstacle or _obstacle_of_group(self.module, self.group)
            self._observer = Timekeeper(self, self.obstacle) if self.obstacle else chooser_for(self)
            self._exchange.mark_waits(self._observer.watch.timer)
        return self._observer

    # --- for the wrapper

    @property
    def plan(self) -> Plan:
        return relaxc.compile(DDP) if self.attacher is None else self.attacher.plan

    @cached_property
    def relaxed(self) -> AttachedPlan:
        return cast("AttachedPlan", ChosenPlan(self))

    def attach(self, arguments: Mapping[str, Any]) -> AttachedPlan:
        self._arguments.update(arguments)
        return self.relaxed

    def detach(self) -> None:
        if isinstance(self._observer, Chooser) and self.precision is not None:
            self._observer.restart(self)

    def before_call(self, args: tuple[Any, ...], kwargs: dict[str, Any], exchanges: bool) -> None:
        if self.attacher is not None and self.attacher.relaxed is None:  # Another wrapper has taken the model.
            self._resume_torch()
        if not torch.is_grad_enabled():
            return
        if self._observer is None or not self._observer.loop.steps:
            note_attached(None)
        if self._only_evaluates():
            return
        if is_capturing():
            self._before_capture()
            return
        if _is_on_side_stream(self.device):
            self._before_warm_up()
        self._seemed_to_evaluate = not self.may_train
        self.start_observer().before_pass(self)
        self.exchanges = exchanges
        if self.attacher is not None:
            self.attacher.before_training_pass(args, kwargs)
        self._is_in_pass = True

    def note_backward(self, *_: Any) -> None:
        if self._seemed_to_evaluate and self._observer is not None:
            self._seemed_to_evaluate = False
            self._observer.catch_up(self)
        super().note_backward()

    def _only_evaluates(self) -> bool:
        """Whether this is a model like a teacher or an average of weights, which one rank may call alone."""
        if self.stepped_optimizers or (self.module.training and any(weight.requires_grad for weight in self.weights)):
            return False
        return not find_optimizers(self.weights)

    def _before_warm_up(self) -> None:
        """Go back to torch during the warm-up of a CUDA graph. The run can't leave a plan within the capture."""
        self.obstacle = USES_SIDE_STREAM
        if self.worker is not None:
            give_up(self.worker, self.obstacle)

    def _before_capture(self) -> None:
        """Keep the timer's events out of a CUDA graph, and keep torch's exchange, whose buffers the graph will use."""
        if self.attacher is not None:  # A plan that is given up would let the graph train each rank alone.
            message = "a step is captured in a CUDA graph, but the run has already switched to a plan"
            raise ExchangeError("RX0631", message, "warm up on a side stream, or train without relaxc")
        self.obstacle = "the script captures its step in a CUDA graph"
        if self._observer is not None:
            self._observer.watch.timer.restart()

    def after_call(self) -> None:
        self._is_in_pass = False

    def set_sync(self, exchanges: bool, once: bool = True) -> None:
        self.exchanges = exchanges
        if self.attacher is not None:
            self.attacher.set_sync(exchanges, once)

    def before_join(self, refuse: Callable[[], None], has_other_joinables: bool) -> None:
        """Let the run change its plan now. `refuse` raises an error if no plan can serve the block."""
        if isinstance(chooser := self.start_observer(), Chooser):
            chooser.add(self)
            if has_other_joinables:
                self.obstacle = JOINS_OPTIMIZER
            try:
                refuse()
            except ModelError as error:
                self.obstacle = error.message
            self._note_loaded_state(find_optimizers(self.weights))
            chooser.before_join(self)

    def after_join(self) -> None:
        """Go back to torch if the plan has failed within the block."""
        if isinstance(self._observer, Chooser) and self.worker is not None:
            self._observer.leave_failed_plans(self)

    def fail(self, error: RelaxError) -> None:
        """Give up the plan after its error. Without a plan, raise the error."""
        if self.worker is None:
            raise error
        give_up(self.worker, error)

    @_disable_dynamo
    def before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Note an optimizer that steps, since the script may have created others that it doesn't use.

        A step with a closure, as in Lightning, contains its forward pass, and no plan can change within a step. So the
        observer gets this pass now.
        """
        if optimizer not in self.stepped_optimizers:
            if not self.is_updated_by(optimizer):
                return
            self.stepped_optimizers.add(optimizer)
            if self.attacher is None and optimizer not in find_optimizers(self.weights):
                count_as_newest(optimizer)
        self._note_loaded_state([optimizer])
        if closure_of(args, kwargs) is not None:
            if not self._is_in_pass:  # With manual optimization, Lightning makes its updates within the pass.
                self.start_observer().before_pass(self, has_closure=True)
            if self.attacher is not None:
                self.attacher.before_step(optimizer, args, kwargs)  # A new attacher has missed this step.

    def _note_loaded_state(self, optimizers: Sequence[Optimizer]) -> None:
        """Note a checkpoint of a run with a spec. With local steps, the ranks of that run had different weights."""
        if loaded_entry(self.module, optimizers) is not None:
            forget_loads(self.module, optimizers)  # Otherwise the optimizers would save this state again.
            self.ranks_may_differ = True

    # --- for the chooser

    @property
    def group(self) -> dist.ProcessGroup:
        return cast("dist.ProcessGroup", self._arguments["group"])

    @property
    def worker(self) -> Worker | None:
        return None if self.attacher is None else self.attacher.worker

    @property
    def bucket_bytes(self) -> int:
        return self._exchange.bucket_bytes

    def training(self) -> TrainingObjects:
        return TrainingObjects(self.module, tuple(find_optimizers(self.weights)), next(reversed(find_scalers()), None))

    def samples(self) -> list[StepSample]:
        return [] if self._observer is None else self._observer.watch.samples()

    def read_parameters(self) -> None:
        try:
            drop_gathered_weights(self.module)
            with unfrozen(self.weights):
                found = read_parameters(self.module)
            self.parameters = dict(zip(map(id, found.tensors), found.parameters, strict=True))
        except ModelError as error:
            self.obstacle = error.message

    def find_obstacle(self) -> str:
        return self.obstacle or self._exchange.obstacle()

    def prepare(self, precision: Candidate | None, plan: Plan | None) -> Callable[[], None]:
        if plan is None:
            return self._leave_plan
        if obstacle := self.find_obstacle():  # It may be newer than the last report.
            raise ModelError("RX0457", obstacle)
        if self.worker is None:
            suitability.check_first_plan(plan, self)
        return partial(self._attach_plan, precision, plan)

    def _attach_plan(self, precision: Candidate | None, plan: Plan) -> None:
        """Leave any other plan, and attach `plan`. If that fails, torch's exchange goes on."""
        self._leave_plan()
        drop_gathered_weights(self.module)
        if make_equal_if_different(self) and dist.get_rank() == 0:
            logger.info("the ranks have come to differ, so the run averages their weights and optimizer states")
        trace = self.observed_order()
        with unfrozen(self.weights):
            attacher = Attacher(self.module, plan, self._arguments, advises=False, leave=weak_call(self._leave_plan))
        try:
            attacher.attach({} if trace is None else {"sample": trace})
        except RelaxError as error:
            attacher.detach()
            # A worker that the plan can't reach may still be reachable for torch, which reports a lost worker itself.
            raise ExchangeError(error.code, error.message) from error
        assert attacher.worker is not None
        attacher.worker.progress = self.progress
        self.attacher = attacher
        self._exchange.stop()
        self.precision, self.fallback = precision, Fallback(attacher.worker)

    def _leave_plan(self) -> None:
        if (worker := self.worker) is not None:
            used = [optimizer for optimizer in find_optimizers(self.weights) if optimizer in self.stepped_optimizers]
            leave_plan(worker, self.group, used)
        if self.attacher is not None:
            self._resume_torch()

    def _resume_torch(self) -> None:
        assert self.attacher is not None
        self.attacher.detach()
        if self.fallback is not None:
            self.fallback.remove()
        self.attacher = self.fallback = self.precision = None
        self._exchange.resume()


def _is_on_side_stream(device: torch.device) -> bool:
    return device.type == "cuda" and torch.cuda.current_stream(device) != torch.cuda.default_stream(device)


def refuse_choice(module: nn.Module, arguments: Mapping[str, Any]) -> None:
    """Refuse (RX0457) the wrapper's arguments that need a spec, since torch's DDP can't train with them."""
    if arguments.get("membership") is not None:
        subject = "a run with a membership"
    elif arguments.get("group") is not None and uses_fsdp(module):
        subject = "a wrapper around a model of fully_shard"
    else:
        return
    raise ModelError(
        "RX0457",
        f"{subject} can't choose its plan, and the wrapper has no spec",
        'give one, such as spec="four_bits"; `relaxc tune` names the best spec for a network',
    )


def _obstacle_of_group(module: nn.Module, group: dist.ProcessGroup) -> str:
    """Return why the replicas of a model can't choose a plan together with all processes, or an empty string."""
    meshes = [cast("Any", p).device_mesh for p in module.parameters() if is_sharded(p)]
    ranks = group.size() * next((p.replica.size() for p in module.parameters() if isinstance(p, Fragment)), 1)
    if group.size() == 1:
        return "the model has only one replica"
    if max((mesh.size() for mesh in meshes if uses_fsdp(module)), default=ranks) < dist.get_world_size():
        # Another group could choose another plan, and weights that both groups hold would then drift apart.
        return "the model's group lacks some ranks. Give it a spec"
    return ""
