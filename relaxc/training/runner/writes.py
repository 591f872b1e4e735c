"""Tells whether the script has loaded other weights, so that the plan must restart, or has only edited them.

The *size* of a write leaves out moves toward zero, so a clamp, a mask or a decay has the size 0. Any other write is a
load, unless the script has made two writes of at least a tenth of its size within the last 20 rounds:

    sizes of the earlier writes   this write
    none                          3.0          A load.
    0.01  0.02                    0.03         An edit, as with Lookahead.
    0.01  0.02                    3.0          A load in a script that uses Lookahead.

The size is measured on a sample of the weights. If all models hold the same weights, the workers decide alike
without a message, even if only rank 0 has called `load_state_dict` and the script has broadcast the weights.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import nn

from relaxc.errors import ExchangeError, ModelError
from relaxc.log import advise
from relaxc.training.asynchronous.matchmaking import POLL_INTERVAL
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import checksum, count_user_calls
from relaxc.training.detection import SILENT
from relaxc.training.execution.optimizer_programs import Reached
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.model.parameters import plain_parts
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.state.loading import can_restart_alone

SAMPLED_PARAMETERS = 8
SAMPLED_ELEMENTS = 32
PERTURBATION = 0.1
"""Between two passes of one step, a smaller relative change needs a sign of a load, since SAM undoes its change."""
USUAL_WRITES = 2
RECENT_ROUNDS = 20
SIZE_FACTOR = 10
"""A write is usual if USUAL_WRITES writes of the last RECENT_ROUNDS rounds were at most SIZE_FACTOR times smaller."""
STEPS_BETWEEN_CHECKS = 11
"""Only one in this many steps looks for a copy that was put back, since the look makes the host wait for a GPU. A prime
number is unlikely to coincide with a period of the script."""
PUT_BACK_SHARE = 1 / 3
"""A copy that is put back changes more than this share of the sample."""


class Write(Enum):
    """What the script has done to the weights since the plan last wrote them."""

    NONE = auto()
    EDIT = auto()
    """The plan keeps its state and its updates in flight. An edit of size 0, such as a clamp, is NONE instead."""
    RELOAD = auto()
    """`load_state_dict` has loaded a copy of the result, which hasn't changed since: a rollback within a round."""
    LOAD = auto()
    """The plan restarts from the new weights."""


class Writes:
    """Compares the weights at a training pass with the weights that the plan has left. `Worker` acts on the answer."""

    def __init__(self, scheduled: ScheduledPlan, connection: Connection, options: AttachOptions, is_new: bool) -> None:
        """`is_new` is False if the states of the plan come from a run that has already trained."""
        manifest = scheduled.manifest
        programs = connection.programs
        self._options = options
        self._watches = manifest.shows_one_model and bool(programs or any(b.staleness for b in manifest.bodies))
        """Whether each pass looks at the weights. Other plans notice only `load_state_dict`."""
        self._restarts_alone = can_restart_alone(manifest)
        self._vote = LoadVote(connection)
        self.sample = WeightSample(scheduled.parameters.local, programs, is_always_kept=self._watches or bool(programs))
        self._restored_weights = RestoredWeightsCheck(self.sample, programs)
        self.recent = RecentWrites(programs, manifest.exchanges_gradients)
        self.calls = LoadCalls(scheduled.parameters.tensors)
        self._user_calls = 0
        self._last_optimizer_load: int | None = None
        self._is_first = is_new
        """Before the first training pass of a run, any write is a load."""
        self._first_checksum = int(checksum(self.sample.weights)) if is_new and programs else None
        self._has_states = not is_new
        """If the plan's states were loaded, weights that are loaded before or after them cause no restart."""

    def accept(self, has_states: bool = False) -> None:
        """Accept the weights as they are. `has_states` says that the plan's state was loaded."""
        self.sample.accept()
        self.calls.clear()
        self._user_calls = count_user_calls(self._options.group) if self._watches else 0
        self._is_first = False
        self._has_states = has_states

    def settled(self, is_pass: bool) -> None:
        """Accept the weights after the caller has acted on `classify`. `is_pass` says that a training pass begins."""
        self.accept(self._has_states and not is_pass)

    def step_ended(self) -> None:
        self.recent.count_step()
        self.accept()
        self._restored_weights.step_ended()

    def before_load(self, module: nn.Module, state: Mapping[str, Any], prefix: str) -> None:
        """Note that `load_state_dict` is about to load `module`, from the keys of `state` that begin with `prefix`."""
        self.sample.keep()
        self.calls.add(module, state, prefix)

    @property
    def has_loaded(self) -> bool:
        """Whether `load_state_dict` has changed the weights, or anything has before the first training pass."""
        if self._is_first:
            return self._first_checksum is not None and self._first_checksum != int(checksum(self.sample.weights))
        return bool(self.calls) and not self._has_states and not self.sample.is_untouched

    @property
    def expects_load(self) -> bool:
        """Whether the next pass will find a load if the weights stay as they are. It sends nothing."""
        if self._is_first or self._has_states or not self._watches:
            return self.has_loaded
        size = self.sample.size_of_write(0) if self.calls or self.sample.is_on_cpu else 0
        return size != 0 and self.recent.is_unusual(size)

    def has_load_before_step(self, t: int) -> bool:
        """Whether a load has followed the backward pass of iteration `t`. Runs the `RestoredWeightsCheck`."""
        self._restored_weights.check(t)
        return self._watches and self.has_loaded

    def classify(self, follows_pass: bool) -> Write:
        """Classify the writes since the last `accept`. `follows_pass` says that a training pass has followed the step.

        For a spec that can't restart on one worker alone, a possible load is collective.
        """
        if self._is_first or self._has_states:
            return Write.LOAD if self.has_loaded else Write.NONE
        write = self._classify_alone(follows_pass)
        # Rank 0 may have loaded its own checkpoint, which has changed the weights of the other workers only.
        may_be_load = write is Write.LOAD or (not self._watches and self.calls.is_single)
        if may_be_load and not self._restarts_alone and not self._options.is_fault_tolerant:
            return Write.LOAD if self._vote.has_any_loaded(write is Write.LOAD) else write
        return write

    def is_regular_optimizer_load(self, iteration: int) -> bool:
        """Note a load of an optimizer without the plan's state, and return whether the script makes it regularly.

        A script may rebuild the dictionary of its optimizer in each step, for example to move it to another device.
        A restart for each such load would stop all progress. Weights that are loaded too still restart the plan.
        """
        previous = self._last_optimizer_load
        self._last_optimizer_load = iteration
        return previous is not None and 0 < iteration - previous <= RECENT_ROUNDS

    def announce_load(self) -> None:
        """Vote for a restart after a load of the optimizer. Collective, unless the plan can restart alone."""
        if not self._restarts_alone:
            self._vote.has_any_loaded(True)

    def _classify_alone(self, follows_pass: bool) -> Write:
        # Reading a GPU's weights makes the host wait, so it needs a sign of a load. A collective call is such a sign,
        # since workers must communicate before they all go back to a checkpoint after a spike of the loss.
        has_sign = bool(self.calls) or (self._watches and count_user_calls(self._options.group) != self._user_calls)
        if not has_sign and not (self._watches and self.sample.is_on_cpu):
            return Write.NONE
        size = self.sample.size_of_write(PERTURBATION if follows_pass and not has_sign else 0)
        if size == 0:
            is_reload = self.calls.is_reload and self.sample.is_untouched
            return Write.RELOAD if is_reload and self.recent.add(size) else Write.NONE
        if self.recent.add(size):
            return Write.LOAD
        if self._watches or self._restarts_alone:
            return Write.EDIT
        advise(  # an edit would not reach the messages in flight, nor the neighbours' copies of the weights
            "the script loads other weights every few steps, and each load discards the exchanges in flight. Change "
            "the parameters in place instead of calling load_state_dict, or use a spec such as late_updates"
        )
        return Write.LOAD


class RecentWrites:
    """Remembers the sizes of the recent writes. A restart for each regular write would stop all progress.

    A round here is a step that changes the model, since a write to an unchanged result may have no effect.
    """

    def __init__(self, programs: PlanPrograms, exchanges_gradients: bool) -> None:
        self._programs = programs
        self._counts_all_steps = exchanges_gradients or not programs.result_buckets
        self._results = 0
        self._round = 0
        self._writes: list[tuple[int, float]] = []
        """The round and the size of each recent write."""

    @property
    def history(self) -> list[tuple[int, float]]:
        """The age in rounds and the size of each recent write, for a runner that continues this run."""
        return [(self._round - written, size) for written, size in self._writes]

    @history.setter
    def history(self, writes: Sequence[tuple[int, float]]) -> None:
        self._writes = [(self._round - age, size) for age, size in writes]

    def count_step(self) -> None:
        if self._counts_all_steps or self._programs.results != self._results:
            self._round += 1
            self._results = self._programs.results

    def add(self, size: float) -> bool:
        """Remember a write, and return whether it is unusual."""
        is_unusual = self.is_unusual(size)
        if math.isfinite(size):
            self._writes.append((self._round, size))
        return is_unusual

    def is_unusual(self, size: float) -> bool:
        self._writes = [write for write in self._writes if self._round - write[0] < RECENT_ROUNDS]
        return sum(size <= SIZE_FACTOR * earlier for _, earlier in self._writes) < USUAL_WRITES


class WeightSample:
    """Keeps some elements of the weights as the plan has left them.

    Without `is_always_kept`, there is a sample only from a call of `keep` until the next `accept`.
    """

    def __init__(self, weights: Sequence[torch.Tensor], programs: PlanPrograms, is_always_kept: bool) -> None:
        self.weights = weights
        self._programs = programs
        self._is_always_kept = is_always_kept
        self.expected: torch.Tensor | None = None
        """The sample before any write by the script. `renew` follows the plan's own writes."""
        self.last_write: tuple[torch.Tensor, ...] = ()
        """The samples before and after the plan's last write, such as the write that hides the result."""
        self._marks: list[object] = []
        self.accept()

    def accept(self) -> None:
        self.expected = take_sample(self.weights) if self._is_always_kept else None
        self._marks = _write_marks(self._programs)

    def keep(self) -> None:
        if self.expected is None:
            self.expected = take_sample(self.weights)

    def renew(self) -> None:
        """Take a new sample if the plan has written the weights, for example to show or hide the result."""
        marks = _write_marks(self._programs)
        if self.expected is not None and marks != self._marks:
            self.last_write = self.expected, take_sample(self.weights)
            self.expected = self.last_write[1]
        self._marks = marks

    @property
    def is_on_cpu(self) -> bool:
        return self.expected is not None and self.expected.is_cpu

    @property
    def is_untouched(self) -> bool:
        self.renew()
        return self.expected is not None and torch.equal(self.expected, take_sample(self.weights))

    def size_of_write(self, tolerance: float) -> float:
        """Return the norm of the script's change of the sample, without moves toward zero.

        The result is 0 if the change is within rounding, or within the share `tolerance` of the sample's norm.
        """
        self.renew()
        assert self.expected is not None
        before = self.expected.cpu()
        after = take_sample(self.weights).cpu()
        if torch.equal(before, after):
            return 0.0
        shrunk = after.clamp(before.clamp(max=0), before.clamp(min=0))
        is_same = torch.isclose(after, before, rtol=0, atol=0, equal_nan=True)  # a run that has diverged has NaNs
        size = float((after.double() - shrunk).masked_fill(is_same, 0).norm())
        rounding = 2 * max(torch.finfo(weight.dtype).eps for weight in self.weights)
        norm = float(after.double().nan_to_num(0, 0, 0).norm())
        return 0.0 if size <= max(tolerance, rounding) * norm else size


def take_sample(weights: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return evenly spaced elements of some of the weights, without a wait for their device."""
    parts = []
    for weight in weights[:: len(weights) // SAMPLED_PARAMETERS + 1]:
        if size := min(weight.numel(), SAMPLED_ELEMENTS):
            parts.append(weight.data.as_strided((size,), (weight.numel() // size,)))  # noqa: PERF401
    return torch.cat(parts) if parts else torch.empty(0, device="cpu")


def _write_marks(programs: PlanPrograms) -> list[object]:
    """Return values that change whenever the programs write the weights outside of a step."""
    marks: list[object] = [
        (each.reached is Reached.IDLE, each.reached is Reached.POST_STEP_DONE, each.result.is_shown)
        for each in programs.per_optimizer
    ]
    if programs.async_exchanges is not None:
        marks += [exchange.stats.applied for exchange in programs.async_exchanges.exchanges]
    return marks


class LoadCalls:
    """Counts the calls of `load_state_dict` since the last training pass or step. It is false if there was none."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._trained = frozenset(map(id, parameters))
        self._calls = Counter[int]()
        """By the id of a module, the number of its calls."""
        self._reloaded: set[int] = set()
        """The ids of the trained parameters into which a call has loaded a copy of their own values."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    def clear(self) -> None:
        self._calls.clear()
        self._reloaded.clear()

    def add(self, module: nn.Module, state: Mapping[str, Any], prefix: str) -> None:
        self._calls[id(module)] += 1
        for name, parameter in module.named_parameters(recurse=False):
            if id(parameter) in self._trained and _is_copy(state.get(prefix + name), parameter):
                self._reloaded.add(id(parameter))

    @property
    def is_single(self) -> bool:
        """Whether there was one call. Two calls usually swap other weights in and out."""
        return max(self._calls.values(), default=0) == 1

    @property
    def is_reload(self) -> bool:
        """Whether one call has loaded a copy of all trained weights."""
        return self._reloaded == self._trained and self.is_single


def _is_copy(value: Any, parameter: nn.Parameter) -> bool:
    """Whether `value` has the values of the parameter, in other memory."""
    if not isinstance(value, torch.Tensor):
        return False
    values = plain_parts(value)
    weights = plain_parts(parameter)
    return len(values) == len(weights) and all(
        not weight.numel() or (part.data_ptr() != weight.data_ptr() and _are_equal(part, weight))
        for part, weight in zip(values, weights, strict=True)
    )


def _are_equal(value: torch.Tensor, weight: torch.Tensor) -> bool:
    """Compare on the device of the value, since a GPU may have no room for a copy of a large parameter."""
    return torch.equal(value.to(weight.dtype), weight.to(value.device))


class LoadVote:
    """Lets the workers agree on a load, through the store."""

    def __init__(self, connection: Connection) -> None:
        self._groups = connection.groups
        self._failures = connection.failures
        self._count = 0

    def has_any_loaded(self, has_loaded: bool) -> bool:
        """Return whether any worker has found a load.

        Raises ExchangeError (RX0605) if the other workers train on, and so come to wait for this worker elsewhere.
        """
        groups = self._groups
        detector = groups.detector
        self._count += 1
        keys = [f"load/{self._count}/{rank}" for rank in range(groups.workers)]
        groups.store.set(keys[groups.rank], str(int(has_loaded)))
        with detector.waiting("load_state_dict()") as wait:
            last_active = wait.since
            while absent := [rank for rank in detector.others if not groups.store.check([keys[rank]])]:
                wait.ranks = absent
                now = time.monotonic()
                self._failures.raise_if_failed()
                answers = (detector.tracker[detector.processes[rank]].answer for rank in absent)
                last_active = last_active if all(answer and answer.waits for answer in answers) else now
                if now - last_active > SILENT or now - wait.since > groups.timeout.total_seconds():
                    raise ExchangeError(
                        "RX0605",
                        f"rank {groups.rank} has loaded other weights, and rank {absent[0]} has not",
                        "call load_state_dict on all workers, since this spec must start anew on all of them",
                    )
                time.sleep(POLL_INTERVAL)
        return any(groups.store.check([key]) and groups.store.get(key) == b"1" for key in keys)


class RestoredWeightsCheck:
    """Finds a script that copies the result, trains on changed weights, and puts the copy back before the step.

    The copy replaces the own weights, here 1.3, so the step would lose the lead or the unsent updates. The samples are:

        the result   with the script's noise   in the training pass   before the step
        1.2          1.25                      1.35                   1.2 instead of 1.3
    """

    def __init__(self, sample: WeightSample, programs: PlanPrograms) -> None:
        self._sample = sample
        self._has_result = bool(programs.result_buckets)
        self._after_step: torch.Tensor | None = None
        self._count = 0

    def step_ended(self) -> None:
        self._after_step = self._sample.expected
        self._sample.last_write = ()

    def check(self, t: int) -> None:
        """Check iteration `t`. Raises ModelError (RX0474) at the second detection, since one does little harm."""
        is_due = self._has_result and (t + 1) % STEPS_BETWEEN_CHECKS == 0
        if not is_due or self._after_step is None or not self._sample.last_write:
            return
        samples = [self._after_step, *self._sample.last_write, take_sample(self._sample.weights)]
        result, edited, own, now = torch.stack(samples).cpu()
        is_hidden = own != edited
        is_back = is_hidden & (now != own) & ((now == result) | (now == edited))
        # A clamp or a mask may also give the values of the result, but only moves weights toward zero.
        if is_back.sum() > PUT_BACK_SHARE * is_hidden.sum() and (now.abs() > own.abs())[is_back].any():
            self._count += 1
        if self._count > 1:
            raise ModelError(
                "RX0474",
                "the script copies the weights before the forward pass and puts the copy back before "
                "optimizer.step(), which undoes the plan's changes of the weights",
                "copy and change the weights in a forward pre-hook of the model, or take a spec such as four_bits",
            )
