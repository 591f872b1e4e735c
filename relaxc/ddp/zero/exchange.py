"""Averages the gradients of a ZeRO partition over the replicas, before ZeRO checks, clips and applies them."""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

from relaxc.choice.replicas import Replicas
from relaxc.ddp.cut.equal_replicas import is_compared
from relaxc.ddp.models import GivenModel, ModelWithChoice
from relaxc.ddp.wrapper import plan_of
from relaxc.ddp.zero import internals
from relaxc.ddp.zero.all_reduce import AllReduce
from relaxc.ddp.zero.partitions import Stage1And2Partition, Stage3Partition, recompute_norms
from relaxc.ddp.zero.refusals import refuse_spec
from relaxc.ddp.zero.replicas import Groups, make_peers
from relaxc.errors import ExchangeError
from relaxc.manifest import ModelTrace
from relaxc.run_environment import ATTACH
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.sharded_parameter import Fragment
from relaxc.training.worker.guard import cause_of_failure
from relaxc.training.worker.worker import Worker

NO_TRACE = ModelTrace(failure="ZeRO has computed all gradients when the exchange begins")

_exchanges: weakref.WeakSet[ZeroExchange] = weakref.WeakSet()


def exchange_gradients_of(parameters: Sequence[nn.Parameter]) -> None:
    """Exchange any new gradients of the engine that trains these parameters, before its step. Collective."""
    for exchange in _exchanges:
        if parameters and parameters[0] in exchange.fragments:
            exchange.run()


class FragmentModel(nn.Module):
    """The model to which a plan is attached. It has the fragments under the names of their parameters."""

    def __init__(self, fragments: Mapping[str, Fragment]) -> None:
        super().__init__()
        for name, fragment in fragments.items():
            *path, last = name.split(".")
            owner: Any = self
            for part in path:
                owner = owner._modules.setdefault(part, nn.Module())  # noqa: SLF001 - add_module refuses some names
            owner.register_parameter(last, fragment)

    def forward(self) -> None:
        """Do nothing. The call tells the plan that an iteration begins."""


class NoUpdate(torch.optim.Optimizer):
    """An optimizer that changes nothing. Its step ends an iteration of the plan, and ZeRO then updates the weights."""

    def step(self, closure: Any = None) -> Any:
        pass


class ZeroExchange:
    """Averages the gradients of one engine over the replicas, at the beginning of each step of its ZeRO optimizer.

    Each exchange imitates a whole iteration of a `FragmentModel`: a forward pass, a backward pass and a step. So the
    plan and the `Chooser` see an ordinary training loop. The hooks on the ZeRO optimizer keep this object alive.
    """

    def __init__(self, engine: Any, groups: Groups) -> None:
        zero = engine.optimizer
        self._partition = Stage3Partition(zero) if engine.zero_optimization_stage() == 3 else Stage1And2Partition(zero)
        # Offloaded gradients are in host memory, which NCCL can't send.
        peers = make_peers(groups.replica.size(), "gloo") if self._partition.is_offloaded else groups.peers
        weights = self._partition.weights()
        names = {p: name for name, p in engine.module.named_parameters() if p in weights}
        self.fragments = {p: Fragment.of(weights[p], getattr(p, "ds_shape", p.shape), groups.replica) for p in names}
        self._optimizer = NoUpdate(self.fragments.values(), {})
        self._all_reduce = AllReduce(peers, engine.communication_data_type)
        self._model = self._make_model(FragmentModel({names[p]: part for p, part in self.fragments.items()}), peers)
        self._model.torch_dtype = engine.communication_data_type
        self._steps = 0
        self._has_new_gradients = False
        engine.relaxed = self._model.relaxed  # With --spec, reading this property attaches the plan.
        for name in internals.ADD_GRADIENTS:
            internals.wrap(zero, name, self._add_gradients)
        internals.wrap(zero, "step", self._step)
        _exchanges.add(self)

    def _make_model(self, module: FragmentModel, peers: dist.ProcessGroup) -> GivenModel | ModelWithChoice:
        """Return the object that attaches the plan of `--spec` to `module`, or that chooses a plan for it."""
        own = {"group": peers, "optimizer": self._optimizer, "scaler": None, "sample": NO_TRACE}
        arguments = json.loads(os.environ.get(ATTACH, "{}")) | own
        model: GivenModel | ModelWithChoice
        if (plan := plan_of(None, None)) is not None:
            refuse_spec(plan.manifest)
            model = GivenModel(module, plan, arguments, advises=False)
        else:
            model = ModelWithChoice(module, self._all_reduce, arguments)
        model.overlaps = False
        return model

    def _add_gradients(self, add: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        add(*args, **kwargs)
        self._has_new_gradients = True

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._steps += 1
        if is_compared(self._steps):
            self._compare_replicas()
        self.run()
        return step(*args, **kwargs)

    @torch.enable_grad()
    def run(self) -> None:
        """Replace the gradients of the partition by their mean over the replicas, unless that has been done."""
        if not self._has_new_gradients:
            return
        self._has_new_gradients = False
        gradients = self._partition.gradients()
        self._model.before_call((), {}, exchanges=True)  # The run may change its plan here.
        for parameter, fragment in self.fragments.items():
            gradient = gradients.get(parameter)
            fragment.grad = torch.zeros_like(fragment) if gradient is None else gradient.detach().flatten().to(fragment)
        if (worker := self._model.worker) is None or not self._average_by_plan(worker):
            self._all_reduce.average([cast("torch.Tensor", fragment.grad) for fragment in self.fragments.values()])
        for parameter, gradient in gradients.items():
            mean: Any = self.fragments[parameter].grad
            gradient.detach().copy_(mean.view_as(gradient))  # no copy if they share their memory
        self._optimizer.step()
        self._optimizer.zero_grad()
        recompute_norms(self._partition, gradients)

    def _average_by_plan(self, worker: Worker) -> bool:
        """Average `.grad` of the fragments in place, and return whether that has succeeded in all replicas.

        The run can't make ZeRO's optimizer states equal again once they differ. So if a chosen plan fails in any
        replica, all replicas must learn of it before they step.
        """
        fragments, scale = list(self.fragments.values()), self._partition.zero.loss_scale
        worker.runner.connection.reducer.set_loss_scale(lambda: scale)
        self._model.set_sync(True)
        self._model.module()
        # A backward pass that adds zeros starts the exchange, and needs no copy of the gradients.
        torch.autograd.backward(fragments, [fragment.new_zeros(()).expand_as(fragment) for fragment in fragments])
        return isinstance(self._model, GivenModel) or not any(self._gather(bool(cause_of_failure(worker))))

    def _gather(self, number: int) -> Sequence[int]:
        """Return the `number` of each replica."""
        return Replicas(self._model.group, self._model.device).gather([number])[0]

    def _compare_replicas(self) -> None:
        """Raise ExchangeError (RX0605) if the replicas have different weights. Collective.

        Without replicas only one rank updates each weight, so a script may give each rank its own seed or settings.
        """
        if len(set(self._gather(int(checksum(list(self.fragments.values())))))) > 1:
            raise ExchangeError(
                "RX0605",
                f"the replicas of ZeRO have different weights before step {self._steps}",
                "with --shards, several ranks update each weight. Give all ranks the same settings, and the same "
                "seed if the optimizer draws random numbers",
            )
