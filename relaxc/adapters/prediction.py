"""Measures the first steps of a script for `relaxc run --predict`, and then stops the script.

The script runs with torch's own DDP or FSDP2, or with neither. Its optimizers name the trained parameters, and hooks on
these parameters note when each gradient is ready. A gradient counts as exchanged in each backward pass in which DDP or
FSDP2 exchanges it, and in the last pass before its optimizer's step.
"""

from __future__ import annotations

import gc
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import wraps
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from relaxc.adapters.internals.objects import never_compiled
from relaxc.adapters.internals.sharded_parameter import fsdp_groups, is_sharded, part_of
from relaxc.manifest import ModelTrace, WeightUse
from relaxc.planner.profile.profile import estimated_profile, with_shards
from relaxc.planner.profile.script_profile import STEPS, TIMED_STEPS, ScriptProfile
from relaxc.protocol.parameters import Parameter, plain_name
from relaxc.run_environment import PREDICT
from relaxc.trace.module_roles import roles_of
from relaxc.training.model.parameters import DTYPES
from relaxc.training.model.training_objects import parameters_of

RECENT_UPDATES = 16
"""An optimizer that has made none of this many updates has paused, and the measurement doesn't wait for it."""
MAX_PASSES = 2048
"""A script that runs this many backward passes without a further step is refused, since it might run for days."""


def measure_script(_torch: object) -> None:
    """Observe all backward passes and all steps of optimizers. Called as soon as torch is imported."""
    recorder = _Recorder(Path(os.environ[PREDICT]))
    backward = torch.autograd.backward

    @wraps(backward)
    def recorded_backward(*args: Any, **kwargs: Any) -> None:
        recorder.run_backward(lambda: backward(*args, **kwargs))

    torch.autograd.backward = recorded_backward
    register_optimizer_step_post_hook(recorder.after_update)


class _Moment:
    """The time at which a device has done the work that it has got so far. Taking it doesn't synchronize the device."""

    def __init__(self, device: torch.device) -> None:
        self._seconds = time.perf_counter()
        self._event = None
        if device.type == "cuda":
            self._event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
            self._event.record(torch.cuda.current_stream(device))

    def since(self, earlier: _Moment) -> float:
        if self._event is None or earlier._event is None:
            return self._seconds - earlier._seconds
        earlier._event.synchronize()
        self._event.synchronize()
        return float(earlier._event.elapsed_time(self._event)) / 1000


@dataclass
class _BackwardPass:
    """A call of backward(). `ready` and `exchanged` identify the parameters by their ids."""

    start: _Moment
    end: _Moment
    ready: dict[int, _Moment] = field(default_factory=dict)
    exchanged: set[int] = field(default_factory=set)

    @property
    def seconds(self) -> float:
        return self.end.since(self.start)


class _Update(NamedTuple):
    """The end of a call of `optimizer.step()`. `passes` counts the backward passes before this call."""

    end: _Moment
    passes: int


class _TrainedModels:
    """The parameters that the script trains, and the wrappers that exchange their gradients."""

    def __init__(self, on_gradient: Callable[[torch.Tensor], None]) -> None:
        self._on_gradient = on_gradient
        self.tensors: dict[int, torch.Tensor] = {}
        self.names: dict[int, str] = {}
        self.roles: dict[int, tuple[str, ...]] = {}
        self.wrappers: list[DistributedDataParallel] = []
        self.fsdp_groups: dict[int, Any] = {}

    @property
    def device(self) -> torch.device:
        return next((tensor.device for tensor in self.tensors.values()), torch.device("cpu"))

    def add(self, optimizer: Optimizer) -> None:
        """Add the parameters of an optimizer, and the other parameters that DDP exchanges together with them."""
        tensors = parameters_of(optimizer)
        own = set(map(id, tensors))
        # isinstance() would read `__class__`, which makes lazy modules and proxies load or warn.
        modules = [m for m in gc.get_objects() if issubclass(type(m), nn.Module) and "_modules" in vars(m)]
        inner = {id(child) for module in modules for child in module.children()}
        for model in (m for m in modules if id(m) not in inner and not own.isdisjoint(map(id, m.parameters()))):
            self.names |= {id(tensor): plain_name(name) for name, tensor in model.named_parameters()}
            self.roles |= dict(zip(map(id, model.parameters()), roles_of(model).values(), strict=True))
            self.fsdp_groups |= fsdp_groups(model)
        for module in modules:
            if issubclass(type(module), DistributedDataParallel) and not own.isdisjoint(map(id, module.parameters())):
                self.wrappers.append(module)
                tensors += module.parameters()
        for tensor in tensors:
            if tensor.requires_grad and tensor.is_leaf and id(tensor) not in self.tensors:
                self.tensors[id(tensor)] = tensor
                tensor.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]

    def exchanged_in(self, backward: _BackwardPass) -> Iterator[int]:
        """Yield the parameters whose gradients DDP or FSDP2 has exchanged in the pass that has just ended."""
        yield from (key for key in backward.ready if key in self.fsdp_groups and self.fsdp_groups[key].all_reduce_grads)
        for wrapper in self.wrappers:
            keys = set(map(id, wrapper.parameters()))
            # DDP sets this flag in each forward pass that prepares an exchange, and clears it in other passes.
            if wrapper.require_forward_param_sync and not keys.isdisjoint(backward.ready):
                yield from keys

    def refusal(self) -> str:
        """Return why no prediction can be made for these parameters, or an empty string."""
        for key, tensor in self.tensors.items():
            if hasattr(tensor, "_is_flat_param") or hasattr(tensor, "_fsdp_flattened"):
                return "it trains with the old FullyShardedDataParallel, which `relaxc run` doesn't reach"
            if tensor.dtype not in DTYPES:
                return f"its parameter {self.names.get(key, 'without a name')} is {tensor.dtype}, which no plan sends"
        return ""


class _Recorder:
    """Records the passes and the updates, and reports to `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._models = _TrainedModels(self._note_gradient)
        self._passes: list[_BackwardPass] = []
        self._running: _BackwardPass | None = None
        self._updates: dict[Optimizer, list[_Update]] = {}
        self._order: list[Optimizer] = []
        self._steps = self._passes_at_last_step = 0

    @never_compiled
    def run_backward(self, backward: Callable[[], None]) -> None:
        if self._running is not None:  # Reentrant checkpoints call backward() within backward().
            backward()
            return
        start = _Moment(self._models.device)
        self._running = running = _BackwardPass(start, start)
        try:
            backward()
        finally:
            self._running = None
        running.end = _Moment(self._models.device)
        running.exchanged.update(self._models.exchanged_in(running))
        self._passes.append(running)
        if len(self._passes) - self._passes_at_last_step >= MAX_PASSES:
            self._stop(ScriptProfile(refusal=f"it has run {MAX_PASSES} backward passes without a step of an optimizer"))

    def _note_gradient(self, tensor: torch.Tensor) -> None:
        if self._running is not None:
            self._running.ready[id(tensor)] = _Moment(self._models.device)

    @never_compiled
    def after_update(self, optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
        """Note an update. With several optimizers, a step lasts from one update of the rarest optimizer to the next."""
        updates = self._updates.get(optimizer, [])
        passes = self._passes[updates[-1].passes if updates else 0 :]
        if not passes:  # For example, torch makes a step to create the optimizer's state for a checkpoint.
            return
        if not updates:
            self._models.add(optimizer)
        _exchange_before_update(set(map(id, parameters_of(optimizer))), passes)
        self._updates[optimizer] = [*updates, _Update(_Moment(self._models.device), len(self._passes))]
        self._order.append(optimizer)
        rarest = min((self._updates[recent] for recent in self._order[-RECENT_UPDATES:]), key=len)
        if len(rarest) >= STEPS:
            self._stop(self._measurement(rarest[-TIMED_STEPS - 1 :]))
        if len(rarest) > self._steps:
            self._steps, self._passes_at_last_step = len(rarest), len(self._passes)
            self._report(ScriptProfile(steps=self._steps))

    def _measurement(self, updates: Sequence[_Update]) -> ScriptProfile:
        """Describe the step with the median time, so that an occasional evaluation or save doesn't count."""
        first, last = sorted(pairwise(updates), key=lambda step: step[1].end.since(step[0].end))[TIMED_STEPS // 2]
        passes = [each for each in self._passes[first.passes : last.passes] if each.exchanged]
        processes = dist.get_world_size() if dist.is_initialized() else 1
        if int(os.environ.get("LOCAL_WORLD_SIZE", processes)) < processes:
            return ScriptProfile(refusal="it runs on several machines, so its steps already include a network")
        if refusal := self._models.refusal():
            return ScriptProfile(refusal=refusal)
        if not passes:
            return ScriptProfile(refusal="backward() gives no gradient to the parameters of its optimizers")
        return _profile_of(self._models, passes, last.end.since(first.end), processes)

    def _report(self, profile: ScriptProfile) -> None:
        if not dist.is_initialized() or dist.get_rank() == 0:
            profile.write(self._path)

    def _stop(self, profile: ScriptProfile) -> NoReturn:
        """Report, and wait until `relaxc run` kills this process.

        A script that ended by itself would save its model, and its launcher would go on or report a failure.
        """
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # The script may have closed or replaced the stream.
                stream.flush()
        self._report(profile)
        while self._path.exists():
            time.sleep(0.1)
        os._exit(0)  # `relaxc run` has ended, and could not reach this process.


def _exchange_before_update(keys: set[int], passes: Sequence[_BackwardPass]) -> None:
    """Mark the gradients that no wrapper has exchanged as exchanged in their last pass, as by DDP with no_sync()."""
    reaching = [backward for backward in reversed(passes) if not keys.isdisjoint(backward.ready)]
    if reaching:
        for key in keys.difference(*(backward.exchanged for backward in passes)):
            # DDP also sends a parameter that has got no gradient.
            next((backward for backward in reaching if key in backward.ready), reaching[0]).exchanged.add(key)


def _profile_of(
    models: _TrainedModels, passes: Sequence[_BackwardPass], seconds: float, processes: int
) -> ScriptProfile:
    """Make the profile of a step that has taken `seconds`, and has exchanged gradients in `passes`."""
    exchanged = [key for backward in passes for key in backward.exchanged]
    parameters = {
        # The number keeps the names of several models apart.
        key: Parameter(
            number,
            f"{number}.{models.names.get(key, '')}",
            tuple(tensor.shape),
            DTYPES[tensor.dtype],
            roles=models.roles.get(key, ()),
        )
        for number, (key, tensor) in enumerate(_only(models.tensors, set(exchanged)).items())
    }
    sent = sum(parameters[key].bytes for key in exchanged if key in parameters)
    exchanges = sent / sum(parameter.bytes for parameter in parameters.values())
    uses = {}
    for backward in passes:
        for key, moment in _only(backward.ready, backward.exchanged).items():
            share = min(moment.since(backward.start) / backward.seconds, 1.0)
            uses[parameters[key].name] = WeightUse(share, 1 - share)
    overlap = sum(backward.seconds for backward in passes) / exchanges
    profile = estimated_profile(
        list(parameters.values()), seconds / exchanges, models.device.type, ModelTrace(uses), overlap
    )
    shards = max((part_of(tensor)[1] for tensor in models.tensors.values() if is_sharded(tensor)), default=1)
    return ScriptProfile(
        steps=STEPS,
        profile=with_shards(profile, shards),
        exchanges=exchanges,
        processes=processes,
        has_flat_mesh=bool(models.fsdp_groups) and shards == processes,
        has_hook=any(wrapper._comm_hooks for wrapper in models.wrappers),  # noqa: SLF001 - it has no public getter
    )


def _only(values: dict[int, Any], keys: set[int]) -> dict[int, Any]:
    return {key: value for key, value in values.items() if key in keys}
