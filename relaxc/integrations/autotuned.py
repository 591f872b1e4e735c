"""Connects the DDP, FSDP2 and ZeRO adapters to the autotuner (relaxc/autotune/)."""

import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

from relaxc import api
from relaxc.attach.adapter import Adapter
from relaxc.attach.attached_plan import AttachedPlan
from relaxc.attach.ddp_hook import DdpHook
from relaxc.attach.plan import Plan
from relaxc.autotune.bottleneck_search import BottleneckSearch
from relaxc.autotune.observer import ObservedModel
from relaxc.autotune.period_advice import PeriodAdvice
from relaxc.autotune.summary import PlanPeriod
from relaxc.autotune.times import typical_step
from relaxc.autotune.traffic import find_layout, gradient_bytes
from relaxc.autotune.watched_model import WatchedModel
from relaxc.base.log import logger
from relaxc.base.run_environment import note_attached
from relaxc.base.torch_compat.callbacks import weak_call
from relaxc.base.torch_compat.objects import is_of_replicate
from relaxc.base.torch_compat.sharded_parameter import local_shard
from relaxc.comm.replicas import Replicas
from relaxc.errors import ModelError
from relaxc.integrations.find_optimizers import find_matrix_optimizer, find_optimizers
from relaxc.integrations.script_hooks import dtype_of_hook, unsupported_hook_reason
from relaxc.model.parameters import ModelParameters, device_for, read_parameters, shard_of
from relaxc.model.training_objects import parameters_of
from relaxc.predict.efficiency import DDP
from relaxc.worker.setup.argument_checks import trains_torchscript
from relaxc.worker.worker import Worker

TORCH_DDP = "torch's DDP"
ONE_REPLICA = "the model has only one replica"


def stay_with_torch(name: str, reason: str) -> PlanPeriod:
    """Log why no plan can train a model. Return the run summary's only period, in which torch exchanges."""
    note_attached(None)
    if dist.get_rank() == 0:
        logger.info("the run stays with %s, since %s", name, reason)
    return PlanPeriod(name, reason, is_torch=True)


def only_observe(adapter: Adapter, period: PlanPeriod, tensors: Sequence[torch.Tensor], group: Any) -> None:
    """Collect the statistics of a model that no plan can train. Collective for `group`."""
    device = local_shard(tensors[0]).device
    layout = find_layout(group, device, shards=1)
    period.search = BottleneckSearch(period.plan, dist.get_process_group_ranks(group), key=device.type)
    adapter.watcher = ObservedModel(period, device, layout, gradient_bytes(tensors))


def observe_spec(adapter: Adapter, worker: Worker, group: Any, dtype: torch.dtype | None = None) -> None:
    """Collect run statistics for a named spec. `dtype` is what torch would send. The first call is collective."""
    if not isinstance(adapter.watcher, ObservedModel):
        parameters, group = worker.checked.parameters, group or dist.group.WORLD
        layout = find_layout(group, parameters.device, shard_of(parameters)[1])
        name = worker.scheduled.manifest.title.removesuffix(".relax")
        advice = PeriodAdvice.of(worker, Replicas(group, device_for(group, parameters.device)))
        period = PlanPeriod(name, "the user has given it", shards=layout.shards, period_advice=advice)
        ranks, is_asynchronous = dist.get_process_group_ranks(group), worker.programs.async_exchanges is not None
        period.search = BottleneckSearch(name, ranks, is_asynchronous, key=parameters.device.type)
        adapter.watcher = ObservedModel(period, parameters.device, layout, gradient_bytes(parameters.tensors, dtype))
    adapter.watcher.observer.follow(worker)


def unsupported_ranks_reason(processes: int, suits_named_spec: bool = True) -> str:
    """Return why autotuning can't serve a model that `processes` ranks train together, or an empty string."""
    # Another group could pick another plan, and weights that both groups hold would then drift apart.
    if processes == (world := dist.get_world_size()):
        return ""
    advice = ". `--spec four_bits` trains the model with a plan" if suits_named_spec else ""
    return f"only {processes} of the {world} ranks train this model together, and autotuning needs all ranks{advice}"


def has_plain_steps(weights: Sequence[nn.Parameter]) -> bool:
    """Whether ordinary optimizers of torch update all weights. Another optimizer may communicate, or copy weights."""
    optimizers = find_optimizers(weights)
    optimized = {id(parameter) for optimizer in optimizers for parameter in parameters_of(optimizer)}
    are_ordinary = all(
        type(each).__module__.startswith("torch.optim.") and not isinstance(each, torch.optim.LBFGS)
        for each in optimizers
    )
    has_half = any(weight.dtype == torch.float16 for weight in weights)  # A GradScaler can't unscale float16.
    return are_ordinary and optimized >= set(map(id, weights)) and not has_half


class ScriptModel(WatchedModel):
    """A model whose optimizers the script creates, without passing them to relaxc."""

    def matrix_optimizer(self) -> str:
        return find_matrix_optimizer()


# --- DistributedDataParallel


def allows_named_spec(wrapper: Any) -> bool:
    """Whether a named spec could train the model of a DDP wrapper that the autotuner supports."""
    return not is_of_replicate(wrapper.module) and not trains_torchscript(wrapper.module)


def allows_local_steps(wrapper: Any) -> bool:
    """Whether a spec with local steps could train the model of a DDP wrapper, given an ordinary optimizer."""
    return allows_named_spec(wrapper) and not wrapper._join_config.enable  # noqa: SLF001


class AutotunedDdpModel:
    """The `WrappedModel` of a wrapper in automatic mode. If relaxc has no `hook` on the wrapper, `reason` says why."""

    def __init__(self, wrapper: Any, hook: DdpHook | None, arguments: Mapping[str, Any], reason: str) -> None:
        self.hook = hook
        self.model: _DdpModel | None = None
        """None if no plan can train the model."""
        self._script_hook_reason = ""
        if hook is not None:
            # Check the parameters first. If they are unsupported, the log must not suggest a named spec.
            try:
                parameters = read_parameters(wrapper.module, trained=hook.parameters)
                if hook.group.size() == 1:
                    reason = ONE_REPLICA
                elif hook.group.size() == dist.get_world_size():
                    self.model = _DdpModel(wrapper, hook, parameters, arguments)
                else:  # The advice depends on a communication hook, which the script registers later.
                    hook.before_exchange = weak_call(self._report_unsupported_ranks)
            except ModelError as error:
                reason = error.message
        if reason:
            self._stay_with_ddp(reason)
        self.relaxed = cast("AttachedPlan", AutotunedPlan(hook, wrapper.process_group.size()))

    def _stay_with_ddp(self, reason: str) -> None:
        period = stay_with_torch(TORCH_DDP, reason)
        if self.hook is not None:
            only_observe(self.hook, period, self.hook.parameters, self.hook.group)

    def _report_unsupported_ranks(self, wrapper: Any) -> None:
        assert self.hook is not None
        if self.hook.watcher is None:  # Only the first exchange reports, and `_stay_with_ddp` then sets the watcher.
            ranks_reason = unsupported_ranks_reason(self.hook.group.size(), allows_named_spec(wrapper))
            self._stay_with_ddp(self._script_hook_reason or ranks_reason)

    @property
    def plan(self) -> Plan:
        if self.model is None or self.model.autotuner is None or self.model.candidate is None:
            return api.compile(DDP)
        return self.model.autotuner.preparer.plan(self.model.candidate)

    @property
    def is_attached(self) -> bool:
        return self.hook is not None and self.hook.worker is not None

    def attach(self, arguments: Mapping[str, Any]) -> AttachedPlan:
        if self.model is not None:
            self.model.arguments |= _options_of_worker(arguments)
        return self.relaxed

    def detach(self) -> None:
        self.relaxed.detach()

    def note_script_hook(self, state: object, hook: Callable[..., Any]) -> None:
        if self.model is not None:
            self.model.note_script_hook(state, hook)
        elif self.hook is not None:
            self._script_hook_reason = unsupported_hook_reason(hook, state, self.hook.group)

    def before_forward(self, _wrapper: Any, _args: tuple[Any, ...], _kwargs: dict[str, Any]) -> None:
        """Do nothing, since the autotuner's plans need only the gradients."""

    def after_forward(self, _output: Any) -> None:
        """Do nothing, since the autotuner's plans need no trace."""


def _options_of_worker(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the arguments of `Plan.attach` that an autotuned plan doesn't need."""
    return {name: value for name, value in arguments.items() if name not in ("optimizer", "scaler", "state", "sample")}


class _DdpModel(ScriptModel):
    name = TORCH_DDP

    def __init__(self, wrapper: Any, hook: DdpHook, parameters: ModelParameters, arguments: Mapping[str, Any]) -> None:
        super().__init__(hook, parameters, hook.group, _options_of_worker(arguments), gradient_bytes(hook.parameters))
        self._wrapper = weakref.proxy(wrapper)
        if not wrapper.gradient_as_bucket_view:
            self.memory_remedies.append("pass gradient_as_bucket_view=True to DDP")

    def note_script_hook(self, state: object, hook: Callable[..., Any]) -> None:
        if reason := unsupported_hook_reason(hook, state, self.group):
            self.unsupported_reason = self.fallback_reason = reason
        self.gradient_bytes = gradient_bytes(self.parameters.tensors, dtype_of_hook(hook))

    def begin_exchange(self) -> None:
        if self.fallback_reason:  # The script's hook must already run in this exchange.
            self.adapter.worker = None
        super().begin_exchange()

    def suits_named_spec(self) -> bool:
        return allows_named_spec(self._wrapper)

    def suits_local_steps(self) -> bool:
        return allows_local_steps(self._wrapper) and has_plain_steps(self.parameters.tensors)


# --- ZeRO


class _ZeroModel(ScriptModel):
    name = "torch's all-reduce"


def autotune_zero(exchange: Any, dtype: torch.dtype, arguments: Mapping[str, Any]) -> AutotunedPlan:
    """Autotune the plan of a `ZeroExchange`, which sends its gradients in `dtype` while it has no plan."""
    _ZeroModel(
        exchange, exchange.parameters, exchange.group, arguments, gradient_bytes(exchange.parameters.tensors, dtype)
    )
    return AutotunedPlan(exchange, exchange.group.size())


# --- the attribute `relaxed`


class AutotunedPlan:
    """Replaces `AttachedPlan` in automatic mode, in which all workers always have the same weights."""

    def __init__(self, adapter: Adapter | None, workers: int) -> None:
        self._adapter = adapter
        self._workers = workers
        self._last_due: dict[int, int] = {}
        """For each period, the iteration in which `every` has last returned True."""

    def __getattr__(self, name: str) -> Any:
        if name not in ("record", "no_sync"):
            raise AttributeError(name)
        message = f"relaxed.{name}() needs a named spec, and this run is in automatic mode"
        raise ModelError("RX0457", message, "give the run a spec. For no_sync(), call the method of the wrapper")

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # A copy of the model has no plan.

    @property
    def _model(self) -> WatchedModel | None:
        watcher = None if self._adapter is None else self._adapter.watcher
        return watcher if isinstance(watcher, WatchedModel) and watcher.autotuner is not None else None

    @property
    def iterations(self) -> int:
        return 0 if self._adapter is None else self._adapter.ended_exchanges

    def every(self, period: int) -> bool:
        if is_due := self.iterations // period != self._last_due.get(period, 0) // period:
            self._last_due[period] = self.iterations
        return is_due

    def consensus(self) -> AbstractContextManager[None]:
        return nullcontext()

    def state_dict(self) -> dict[str, Any]:
        """Return no state, since a resumed run begins with torch's own exchange."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass

    def stats(self) -> dict[str, Any]:
        """Return the totals of the current plan, which has made `steps` of the run's `iterations`."""
        counters = {"iterations": self.iterations, "steps": self.iterations, "workers": self._workers}
        if (model := self._model) is None:
            return counters
        if (worker := model.worker_of(model.candidate)) is not None:
            return AttachedPlan(worker).stats() | {"iterations": self.iterations}
        sent = round(self.iterations * model.torch_bytes / model.layout.shards)
        return {**counters, "bytes_sent": sent, "ddp_bytes": sent, "transport": model.group.name().lower()}

    def metrics(self, reader: str = "") -> dict[str, float]:
        metrics: dict[str, float] = {"bytes_fraction": 1.0, "staleness": 0, "members": self._workers}
        if (model := self._model) is None or model.autotuner is None:
            return metrics
        if (worker := model.worker_of(model.candidate)) is not None:
            return AttachedPlan(worker).metrics(reader)
        times = typical_step(model.autotuner.timer.samples())
        return metrics if times is None else metrics | {"wait_fraction": times.waiting / times.step}

    def detach(self) -> None:
        """Go back to torch's own exchange, and restart autotuning. All workers must call it."""
        if (model := self._model) is not None and model.autotuner is not None and model.candidate is not None:
            model.autotuner.restart(model)
            model.switch(None)
            model.close_plans()
