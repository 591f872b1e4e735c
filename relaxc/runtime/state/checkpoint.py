"""The state of a plan for a checkpoint: residuals, results of delayed exchanges, and the number of iterations.

The state is a flat dictionary of one worker's values. Tensors are flat and in memory order:

    residual/NAME/rankR     the compression error of the worker's own messages
    owner/NAME/rankR        the compression error of the means that the worker encodes, for the elements that it owns
    late/B/NAME/rankR       the result of a delayed exchange, B iterations before the newest one
    late/B/landed/rankR     which parameters had a gradient then
    late/B/scale            the loss scale then
    workers, iterations, scale, late, machines, format

Residuals are saved without the loss scale. program_state.py has the keys of programs.

A state can be loaded by another number of workers. The mean of the residuals then stays the same, since that is what
they would still have added to the mean of the gradients.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.manifest import BodyPlan, Manifest
from relaxc.protocol.parameters import Parameter
from relaxc.runtime.exchange.gradient_engine import GradientEngine
from relaxc.runtime.state.program_state import PROGRAM_KINDS, ProgramState
from relaxc.runtime.state.saved_state import LOCAL_SIZES, STATE_DICT, SavedState, another_plan
from relaxc.schedule.gradients import Schedule, residual_of
from relaxc.schedule.nodes import local_sizes_of
from relaxc.schedule.residual_holders import residual_shares

State = dict[str, Any]
INCOMPLETE = "incomplete"
"""The only key of a state that was saved while the members of a run changed."""
LOAD_BEFORE_ATTACH = "load the model, the optimizer and the objects of `state=` before attach, and no state of the plan"
FEEDBACKS = {"residual": ("worker", "both"), "owner": ("both",)}
"""The settings of `feedback` with which a plan has these kinds of keys."""


class Checkpoint:
    """Saves and loads the state of one worker."""

    def __init__(
        self, manifest: Manifest, schedule: Schedule, parameters: tuple[Parameter, ...], gradients: GradientEngine,
        programs: ProgramState | None,
    ) -> None:  # fmt: skip
        self._manifest, self._schedule, self._parameters = manifest, schedule, parameters
        self._gradients, self._programs = gradients, programs

    def state(self) -> State:
        """The current state. Waits until no exchange is in flight."""
        engine, rank = self._gradients.engine, self._schedule.rank
        engine.drain()
        pending = engine.in_flight()
        state: State = {
            "format": 1, "workers": self._schedule.workers, "iterations": engine.iterations, "scale": engine.scale,
            "late": len(pending),
        }  # fmt: skip
        if local_sizes := local_sizes_of(self._manifest):
            state[LOCAL_SIZES] = torch.tensor(local_sizes, device="cpu")
        for parameter, residuals in zip(self._parameters, self._gradients.residuals, strict=True):
            if residuals.worker is not None:
                state[f"residual/{parameter.name}/rank{rank}"] = residuals.worker / engine.scale
            if residuals.owner is not None:
                state[f"owner/{parameter.name}/rank{rank}"] = residuals.owner / engine.scale
        for back, (_iteration, scale, had_gradient, buffers) in enumerate(reversed(pending)):
            state[f"late/{back}/landed/rank{rank}"] = had_gradient
            state[f"late/{back}/scale"] = scale
            for parameter in self._delayed_parameters():
                state[f"late/{back}/{parameter.name}/rank{rank}"] = self._slice(parameter, buffers).clone()
        return state | (self._programs.state() if self._programs is not None else {})

    def load(self, state: Mapping[str, Any], other_parts: frozenset[str] = frozenset()) -> None:
        """Continue from `state`. Raises ExchangeError RX0606 if it belongs to another plan or model; then nothing has
        changed. `other_parts` is that of SavedState."""
        self._check_keys(state)
        saved = SavedState(
            state, self._schedule.rank, self._schedule.workers, local_sizes_of(self._manifest), other_parts
        )
        residuals = [self._read_residuals(saved, p) for p in self._parameters]
        pending = self._read_delayed(saved, int(state["late"]), int(state["iterations"]))
        programs = self._programs.read(saved) if self._programs is not None else None
        engine = self._gradients.engine
        engine.drain()
        for current, (worker, owner) in zip(self._gradients.residuals, residuals, strict=True):
            for tensor, value in ((current.worker, worker), (current.owner, owner)):
                if tensor is not None and value is not None:
                    tensor.copy_(value * engine.scale)
        engine.restore(int(state["iterations"]), pending)
        if self._programs is not None and programs is not None:
            self._programs.load(programs)

    def _check_keys(self, state: Mapping[str, Any]) -> None:
        """Raise ExchangeError RX0606 if `state` has something that this plan would ignore."""
        if INCOMPLETE in state:
            raise ExchangeError("RX0606", "this state was saved while the members of a run changed", LOAD_BEFORE_ATTACH)
        numbers = [state.get(key) for key in ("workers", "iterations", "late")]
        if state.get("format") != 1 or not all(isinstance(n, int) for n in numbers) or state["workers"] < 1:
            raise ExchangeError("RX0606", "this is not the state of a plan", STATE_DICT)
        bodies = [self._manifest.bodies[b] for b in self._schedule.bodies]
        delay = max((_delay(body) for body in bodies), default=0)
        if state["late"] != min(delay, state["iterations"]):
            raise another_plan(f"{state['late']} results of delayed exchanges, and this plan has a delay of {delay}")
        feedback = {p.name: _feedback(body) for p, body in zip(self._parameters, bodies, strict=True)}
        for key in state:
            kind, _, rest = key.partition("/")
            name = rest.rpartition("/")[0]
            is_unknown = kind in FEEDBACKS and feedback.get(name, "none") not in FEEDBACKS[kind]
            if is_unknown or (kind in PROGRAM_KINDS and self._programs is None):
                raise another_plan(f"{key}, which this plan does not use")

    def _read_residuals(
        self, saved: SavedState, parameter: Parameter
    ) -> tuple[torch.Tensor | None, torch.Tensor | None]:
        """The residuals of the worker's own messages and of the means that it owns, or None if the plan has none."""
        gradient = self._manifest.bodies[self._schedule.bodies[parameter.number]].gradient
        exchange = gradient.exchange if gradient is not None else None
        workers, rank = self._schedule.workers, self._schedule.rank
        elements = residual_of(exchange, parameter, workers, rank)
        worker = owner = None
        if elements.worker:
            shares = residual_shares(exchange, parameter, workers, rank)
            worker = saved.worker_residual(f"residual/{parameter.name}", parameter, shares)
        if elements.owner[1] > elements.owner[0] and f"owner/{parameter.name}" not in saved.other_parts:
            owned = [residual_of(exchange, parameter, saved.workers, r).owner for r in range(saved.workers)]
            owner = saved.owner_residual(f"owner/{parameter.name}", parameter, elements.owner, owned)
        return worker, owner

    def _read_delayed(self, saved: SavedState, count: int, iterations: int) -> list[Any]:
        """The results of delayed exchanges that are still to be applied, the oldest first, as the engine takes them."""
        pending = []
        for back in reversed(range(count)):
            buffers = [torch.zeros_like(b[0]) if len(b) > 1 else None for b in self._gradients.flat]
            for parameter in self._delayed_parameters():
                value = saved.of_any_rank(f"late/{back}/{parameter.name}", parameter.elements)
                self._slice(parameter, buffers).copy_(value)
            had_gradient = saved.of_any_rank(f"late/{back}/landed", len(self._parameters))
            pending.append((iterations - 1 - back, saved.number(f"late/{back}/scale"), had_gradient, buffers))
        return pending

    def _delayed_parameters(self) -> list[Parameter]:
        return [p for p in self._parameters if _delay(self._manifest.bodies[self._schedule.bodies[p.number]])]

    def _slice(self, parameter: Parameter, buffers: list[torch.Tensor | None]) -> torch.Tensor:
        """The elements of a parameter in the buffer of its bucket."""
        buffer = buffers[self._gradients.bucket_of[parameter.number]]
        assert buffer is not None
        offset = self._gradients.offsets[parameter.number]
        return buffer[offset : offset + parameter.elements]


def _feedback(body: BodyPlan) -> str:
    exchange = body.gradient.exchange if body.gradient is not None else None
    return "none" if exchange is None or exchange.codec is None else exchange.feedback


def _delay(body: BodyPlan) -> int:
    return body.gradient.delay if body.gradient is not None else 0
