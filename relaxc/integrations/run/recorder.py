"""Profiles the first steps of a script for `relaxc predict`, and then stops the script.

The trained parameters are taken from the script's optimizers. Hooks on them record when each gradient is ready.
A gradient counts as exchanged in each backward pass in which DDP or FSDP2 exchanges it. If neither does, it counts as
exchanged in its last pass before its optimizer's update. ZeRO's replicas exchange once in a step, after the last pass.

An *update* is one call of `optimizer.step()`. With several optimizers, a *step* of the script has several updates.
"""

import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, wraps
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import msgspec
import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from relaxc.base.patches import listed_attribute, patch
from relaxc.base.run_environment import PREDICT
from relaxc.base.torch_compat.objects import never_compiled
from relaxc.comm.script_calls import observe_calls
from relaxc.errors import ModelError
from relaxc.integrations.deepspeed.internals import wrap
from relaxc.integrations.run.unsupported import BY_HAND, Unsupported, unsupported_library
from relaxc.model.profile import estimated_profile, with_shards
from relaxc.model.training_objects import parameters_of
from relaxc.plan.manifest import ModelTrace, WeightUse
from relaxc.predict.script_profile import STEPS, TIMED_STEPS, ScriptProfile
lazy from relaxc.integrations.run.models import TrainedModels

RECENT_UPDATES = 16
"""An optimizer counts as paused if it has made none of the last RECENT_UPDATES updates. No step waits for it."""
MAX_PASSES = 2048
"""A script that runs this many backward passes without a further step is refused, since it might run for days."""
USE_A_MODEL = "`relaxc predict --model` needs only a model and the seconds of its step"


def measure_script(_torch: object) -> None:
    """Observe all backward passes and all steps of optimizers. Called as soon as torch is imported."""
    recorder = _recorder()
    backward = torch.autograd.backward

    @wraps(backward)
    def recorded_backward(*args: Any, **kwargs: Any) -> None:
        recorder.run_backward(lambda: backward(*args, **kwargs))

    patch(torch.autograd, "autograd.backward", recorded_backward)
    register_optimizer_step_post_hook(recorder.after_update)
    observe_calls(recorder.calling)


def measure_zero(deepspeed: Any) -> None:
    """Observe the steps of each engine that uses ZeRO. Called as soon as DeepSpeed is imported."""

    def init_and_observe(init: Callable[..., None], engine: Any, *args: Any, **kwargs: Any) -> None:
        init(engine, *args, **kwargs)
        if engine.zero_optimization() and engine.basic_optimizer is not None:  # A reference model has no optimizer.
            _recorder().observe_engine(engine)

    wrap(deepspeed.DeepSpeedEngine, listed_attribute("DeepSpeedEngine.__init__"), init_and_observe)


@cache
def _recorder() -> _Recorder:
    return _Recorder(Path(os.environ[PREDICT]))


class _Moment:
    """The time at which a device finishes the work that is queued so far. The constructor doesn't wait for a GPU."""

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
    """The end of a call of `optimizer.step()`. `passes` and `calls` count the passes and collectives before it."""

    end: _Moment
    passes: int
    calls: int


class _Recorder:
    """Records the backward passes and the updates, and writes a `ScriptProfile` to the file `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._passes: list[_BackwardPass] = []
        self._calls: list[tuple[str, _Moment]] = []
        """The name and the start of each of the script's own collectives."""
        self._running: _BackwardPass | None = None
        self._updates: dict[object, list[_Update]] = {}
        self._update_order: list[object] = []
        self._steps = self._passes_at_last_step = 0
        self._is_in_zero_step = False

    @cached_property
    def _models(self) -> TrainedModels:
        return TrainedModels(self._note_gradient)

    @never_compiled
    def run_backward(self, backward: Callable[[], None]) -> None:
        if self._running is not None:  # Reentrant checkpoints call backward() within backward().
            backward()
            return
        self._refuse_unsupported(self._models.unsupported_stream)
        start = _Moment(self._models.device)
        self._running = running = _BackwardPass(start, start)
        try:
            backward()
        finally:
            self._running = None
        running.end = _Moment(self._models.device)
        running.exchanged.update(self._models.exchanged_after(running.ready))
        self._passes.append(running)
        if len(self._passes) - self._passes_at_last_step >= MAX_PASSES:
            self._refuse(f"the script has run {MAX_PASSES} backward passes without a step of an optimizer", USE_A_MODEL)

    def _note_gradient(self, tensor: torch.Tensor) -> None:
        if self._running is not None:
            self._running.ready[id(tensor)] = _Moment(self._models.device)

    @contextmanager
    def calling(self, name: str) -> Iterator[None]:
        if self._updates:
            self._calls.append((name, _Moment(self._models.device)))
        yield

    def observe_engine(self, engine: Any) -> None:
        """Count each step of ZeRO's optimizer as one update, though it steps the script's optimizer for each group."""
        with self._refusing():
            keys = self._models.add_engine(engine)

        def step(make_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self._is_in_zero_step = True
            try:
                result = make_step(*args, **kwargs)
            finally:
                self._is_in_zero_step = False
            if self._passes_since_update(engine):
                end = _Moment(self._models.device)
                self._passes.append(_BackwardPass(end, end, exchanged=keys))  # The exchange overlaps nothing.
                self._count_update(engine)
            return result

        wrap(engine.optimizer, "step", step)

    @never_compiled
    def after_update(self, optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
        # torch also makes a step without a backward pass, to create the optimizer's state for a checkpoint.
        if self._is_in_zero_step or not (passes := self._passes_since_update(optimizer)):
            return
        if optimizer not in self._updates:
            with self._refusing():
                self._refuse_unsupported(unsupported_library(optimizer) or self._models.add(optimizer))
        _mark_unexchanged(set(map(id, parameters_of(optimizer))), passes)
        self._count_update(optimizer)

    def _passes_since_update(self, optimizer: object) -> list[_BackwardPass]:
        updates = self._updates.get(optimizer)
        return self._passes[updates[-1].passes if updates else 0 :]

    def _count_update(self, optimizer: object) -> None:
        """Record an update, and stop the script after STEPS steps.

        With several optimizers, a step lasts from one update of the least frequent optimizer to its next update.
        """
        updates = self._updates.get(optimizer, [])
        update = _Update(_Moment(self._models.device), len(self._passes), len(self._calls))
        self._updates[optimizer] = [*updates, update]
        self._update_order.append(optimizer)
        least_frequent = min((self._updates[recent] for recent in self._update_order[-RECENT_UPDATES:]), key=len)
        if len(least_frequent) >= STEPS:
            self._stop(self._measurement(least_frequent[-TIMED_STEPS - 1 :]))
        if len(least_frequent) > self._steps:
            self._steps, self._passes_at_last_step = len(least_frequent), len(self._passes)
            self._report(ScriptProfile(steps=self._steps))

    def _measurement(self, updates: Sequence[_Update]) -> ScriptProfile:
        """Describe the step with the median time, so that an occasional evaluation or save doesn't count."""
        first, last = sorted(pairwise(updates), key=lambda step: step[1].end.since(step[0].end))[TIMED_STEPS // 2]
        passes = [each for each in self._passes[first.passes : last.passes] if each.exchanged]
        processes = dist.get_world_size() if dist.is_initialized() else 1
        if int(os.environ.get("LOCAL_WORLD_SIZE", processes)) < processes:
            self._refuse("the script runs on several hosts, so its steps include a network", "start it on one")
        if not passes:
            self._refuse("backward() gives no gradient to the parameters of the script's optimizers", USE_A_MODEL)
        if processes > 1 and not self._models.are_wrapped:
            self._refuse_unsupported(BY_HAND)
        seconds = last.end.since(first.end)
        usual = set.intersection(*({name for name, _ in self._calls[a.calls : b.calls]} for a, b in pairwise(updates)))
        calls = [(name, start) for name, start in self._calls[first.calls : last.calls] if name in usual]
        if processes == 1 and _trainer_would_gather():
            calls.insert(0, ("all_gather at transformers/trainer.py", first.end))
        return msgspec.structs.replace(
            _profile_of(self._models, passes, seconds, processes),
            calls=[name for name, _ in calls],
            before_calls=calls[0][1].since(first.end) / seconds if calls else 1.0,
        )

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        """Turn a ModelError into a refusal, since a run would fail with this error or stay with torch's exchange."""
        try:
            yield
        except ModelError as error:
            self._refuse_unsupported(Unsupported(error.message, error.help or ""))

    def _refuse_unsupported(self, unsupported: Unsupported | None) -> None:
        if unsupported is not None:
            self._refuse(f"`relaxc run` would not speed up this script: {unsupported.reason}", unsupported.remedy)

    def _refuse(self, refusal: str, remedy: str) -> NoReturn:
        self._stop(ScriptProfile(refusal=refusal, remedy=remedy))

    def _report(self, profile: ScriptProfile) -> None:
        if not dist.is_initialized() or dist.get_rank() == 0:
            profile.write(self._path)

    def _stop(self, profile: ScriptProfile) -> NoReturn:
        """Write `profile`, and wait until `relaxc predict` kills this process.

        A script that ended by itself would save its model, and its launcher would go on or report a failure.
        """
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # The script may have closed or replaced the stream.
                stream.flush()
        self._report(profile)
        while self._path.exists():
            time.sleep(0.1)
        os._exit(0)  # `relaxc predict` has ended, and could not reach this process.


def _trainer_would_gather() -> bool:
    """Whether a Trainer makes this step, and would gather its count of tokens if it had several processes."""
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001
        if frame.f_globals.get("__name__") == "transformers.trainer" and (trainer := frame.f_locals.get("self")):
            counts_tokens = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func
            return bool(counts_tokens and trainer.args.average_tokens_across_devices)
    return False


def _mark_unexchanged(keys: set[int], passes: Sequence[_BackwardPass]) -> None:
    """Mark each gradient of `keys` that no pass has exchanged as exchanged in its last pass.

    DDP exchanges in the same pass if the script accumulates gradients with no_sync().
    """
    latest_first = [backward for backward in reversed(passes) if not keys.isdisjoint(backward.ready)]
    if latest_first:
        for key in keys.difference(*(backward.exchanged for backward in passes)):
            # DDP also sends a parameter that has got no gradient.
            next((backward for backward in latest_first if key in backward.ready), latest_first[0]).exchanged.add(key)


def _profile_of(
    models: TrainedModels, passes: Sequence[_BackwardPass], seconds: float, processes: int
) -> ScriptProfile:
    """Make the profile of a step that has taken `seconds`, and has exchanged gradients in `passes`."""
    exchanged = [key for backward in passes for key in backward.exchanged]
    parameters = models.describe(set(exchanged))
    sent = sum(parameters[key].bytes for key in exchanged if key in parameters)
    exchanges = sent / sum(parameter.bytes for parameter in parameters.values())
    uses = {}
    for backward in passes:
        for key in backward.exchanged & backward.ready.keys():
            fraction = min(backward.ready[key].since(backward.start) / backward.seconds, 1.0)
            uses[parameters[key].name] = WeightUse(fraction, 1 - fraction)
    overlap = sum(backward.seconds for backward in passes) / exchanges
    profile = estimated_profile(
        list(parameters.values()), seconds / exchanges, models.device.type, ModelTrace(uses), overlap
    )
    is_sharded = bool(models.fsdp_groups or models.engines)
    return ScriptProfile(
        steps=STEPS,
        profile=replace(with_shards(profile, models.shards), buffer_bytes=models.buffer_bytes),
        exchanges=exchanges,
        processes=processes,
        is_wrapped=models.are_wrapped,
        is_sharded=is_sharded,
        has_one_replica=is_sharded and models.shards == processes,
        mesh_remedy=models.mesh_remedy,
        suits_named_spec=models.suit_named_spec(),
        suits_local_steps=models.suit_local_steps(),
        matrix_optimizer=models.matrix_optimizer,
    )
