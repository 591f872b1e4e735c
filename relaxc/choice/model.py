"""The interface of a model whose steps are timed, and whose plan the run may choose. relaxc/adapters/ implements it."""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from relaxc.choice.fallback import Fallback
from relaxc.choice.timer import BackwardWaits, StepTimer
from relaxc.choice.times import StepSample
from relaxc.manifest import ModelTrace
from relaxc.planner.precisions import Candidate
from relaxc.planner.profile.profile import in_order_of_registration
from relaxc.protocol.parameters import Parameter
from relaxc.trace.graph import tensors_in
from relaxc.training.detection import machine
from relaxc.training.model.callbacks import weak_call
from relaxc.training.model.parameters import gather_over_shards
from relaxc.training.model.sharded_parameter import fsdp_policies, local_part
from relaxc.training.model.training_objects import TrainingObjects, parameters_of
from relaxc.training.plan import Plan
from relaxc.training.state.state import Progress
from relaxc.training.worker.worker import Worker


class WatchedModel(ABC):
    """A model that the script trains in parallel. While torch exchanges its gradients, it has no `worker`."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.weights = [parameter for parameter in module.parameters() if parameter.requires_grad]
        """The parameters that required gradients when the script wrapped the model."""
        self.progress = Progress()
        """The observer counts the iterations here without a plan. The worker of a chosen plan counts on in it."""
        self.updates = 0
        """The steps since the wrap. Unlike a plan's iterations, they also count while a second optimizer pauses."""
        self.exchanges = True
        """Whether the backward pass of the last forward pass is outside of no_sync()."""
        self.has_exchanged = False
        """Whether a backward pass has exchanged gradients since the observer last looked."""
        self.overlaps = True
        """Whether an exchange begins during the backward pass. ZeRO's begins only afterwards."""
        self.torch_dtype: torch.dtype | None = None
        """The dtype in which the script's communication hook or DeepSpeed sends the gradients."""
        self.shards_on_host = 1
        """The processes of this replica on this host."""
        self._replicas = 1
        self._trains_in_train_mode = False
        self._ids = frozenset(map(id, module.parameters()))
        self._waits: BackwardWaits | None = None

    @property
    def device(self) -> torch.device:
        return local_part(self.weights[0]).device

    @property
    def iterations(self) -> int:
        return (self.progress if self.worker is None else self.worker.progress).iterations

    @property
    def torch_bytes(self) -> float:
        """The bytes that leave this host in an exchange without a plan. Each shard has its own ring all-reduce."""
        size = sum(count * (self.torch_dtype or dtype).itemsize for dtype, count in self._reduced_elements.items())
        return 2 * (self._replicas - 1) / self._replicas * self.shards_on_host * size

    @cached_property
    def _reduced_elements(self) -> Counter[torch.dtype]:
        """The elements of this process's gradients, by the dtype in which DDP or FSDP2 reduces them."""
        policies, elements = fsdp_policies(self.module), Counter[torch.dtype]()
        for weight in self.weights:
            policy = policies.get(id(weight))
            dtype = None if policy is None else policy.reduce_dtype or policy.param_dtype
            elements[dtype or weight.dtype] += local_part(weight).numel()
        return elements

    def count_shards(self) -> None:
        """Set `shards_on_host`. Collective for the processes of a replica."""
        self._replicas = self.group.size()  # A script may call its model after it has destroyed the group.
        self.shards_on_host = gather_over_shards(machine(), self.module, self.group).count(machine())

    def is_updated_by(self, optimizer: Optimizer) -> bool:
        return not self._ids.isdisjoint(map(id, parameters_of(optimizer)))

    def shares_weights(self, other: WatchedModel) -> bool:
        return not self._ids.isdisjoint(map(id, other.weights))

    @property
    def may_train(self) -> bool:
        """Whether a pass with gradients may be a training pass. One rank alone may evaluate without no_grad()."""
        return self.module.training or not self._trains_in_train_mode

    def note_backward(self, *_: Any) -> None:
        self.has_exchanged |= self.exchanges
        self._trains_in_train_mode = self.module.training

    def watch_output(self, output: Any) -> None:
        """Notice the backward pass of this output."""
        for tensor in tensors_in(output):
            if tensor.grad_fn is not None:
                tensor.register_hook(weak_call(self.note_backward))  # type: ignore[no-untyped-call]

    def begin_step(self, timer: StepTimer) -> None:
        """Let `timer` mark the waits for this model's exchanges in the step that begins."""
        if self._waits is None:
            self._waits = BackwardWaits(timer, self.weights, weak_call(self.note_backward))
        self._waits.begin_step(has_plan=self.worker is not None)

    # --- implemented by each kind of model

    @property
    @abstractmethod
    def group(self) -> dist.ProcessGroup:
        """The script's process group of the replicas."""

    @property
    @abstractmethod
    def worker(self) -> Worker | None:
        """The worker of the attached plan."""


class ChosenModel(WatchedModel):
    """A model without a spec. All processes call the methods that change its plan between the same two passes."""

    def __init__(self, module: nn.Module, name: str, obstacle: str, offloads: bool) -> None:
        super().__init__(module)
        self.name = name
        """The name of torch's own exchange for the log, such as "torch's DDP"."""
        self.obstacle = obstacle
        """Why no plan can train the model, or an empty string."""
        self.offloads = offloads
        self.precision: Candidate | None = None
        """The plan that is attached, or None while torch's own exchange runs."""
        self.ranks_may_differ = False
        """Whether the script has loaded a checkpoint of a run with a spec, in which the ranks may differ."""
        self.stepped_optimizers = weakref.WeakSet[Optimizer]()
        """The optimizers that have updated this model."""
        self.uses_join = False
        self.was_replaced = False
        """Whether a later wrapper has trained parameters of this model."""
        self.parameters: dict[int, Parameter] = {}
        """The trained parameters by their ids, after `read_parameters`."""
        self.fallback: Fallback | None = None

    @cached_property
    def elements(self) -> Counter[tuple[int, str]]:
        """The elements of `parameters` by their dtype, and by whether they are in vectors (1) or in matrices (2)."""
        elements = Counter[tuple[int, str]]()
        for parameter in self.parameters.values():
            elements[2 if len(parameter.full_shape) > 1 else 1, parameter.dtype] += parameter.elements
        return elements

    def observed_order(self) -> ModelTrace | None:
        """Return the order of the gradients in the first step, or None before this step.

        It serves in place of a trace, which would fork the process and so slow down a step.
        """
        if self._waits is None or not self._waits.order:
            return None
        in_forward = [self.parameters[key] for key in reversed(self._waits.order) if key in self.parameters]
        return ModelTrace(in_order_of_registration(in_forward), is_observed=True)

    @abstractmethod
    def training(self) -> TrainingObjects:
        """Return the model with the optimizers and the GradScaler that the script uses now."""

    @property
    @abstractmethod
    def bucket_bytes(self) -> int:
        """The memory of torch's own exchange that a plan frees."""

    @abstractmethod
    def detach(self) -> None:
        """Go back to torch's own exchange, and restart the choice. Collective."""

    @abstractmethod
    def samples(self) -> list[StepSample]:
        """Return this process's recent samples."""

    @abstractmethod
    def read_parameters(self) -> None:
        """Set `parameters`, or else `obstacle`. Called before the first training pass."""

    @abstractmethod
    def find_obstacle(self) -> str:
        """Return `obstacle`, or else why no plan can replace torch's exchange now, or else an empty string."""

    @abstractmethod
    def prepare(self, precision: Candidate | None, plan: Plan | None) -> Callable[[], None]:
        """Run the checks of a switch that need no other process, and return the function that makes the switch.

        Both arguments are None for torch's own exchange. The returned function is collective. If it fails, it raises a
        RelaxError on all processes, and the model has torch's own exchange.
        """
