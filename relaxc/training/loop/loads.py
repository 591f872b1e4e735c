"""Finds out whether the script has loaded other weights, and then starts the plan anew from these weights.

If all models hold the same weights, the decision depends on a sample of the weights. So all workers decide alike
without a message, even if only rank 0 has called `load_state_dict` and the script has broadcast the weights:

    the plan has left    the next pass finds
    0.3  -0.8  0.5       0.3  -0.8  0.5        No change, or a swap that was undone.
    0.3  -0.8  0.5       0.3  -0.4  0.4        An edit: like a clamp or a mask, it only moves weights toward zero.
    0.3  -0.8  0.5      -0.1  -0.9  0.2        A load, unless the script makes such changes all the time.

After `load_state_dict` any change is a load, unless the script has also made a collective call. For example, rank 0
loads and broadcasts the weights. Rank 1 has seen no `load_state_dict` and follows the table, so rank 0 must too.
"""

from __future__ import annotations

import math
import time
from collections import Counter

import torch
from torch import nn

from relaxc.errors import ExchangeError, ModelError
from relaxc.kinds import ControlKind, OperationKind, Stage
from relaxc.log import advise
from relaxc.manifest import BodyPlan
from relaxc.protocol.scalar_expressions import names
from relaxc.training.asynchronous.matchmaking import POLL_INTERVAL
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import checksum, count_user_calls
from relaxc.training.detection import SILENT
from relaxc.training.execution.optimizer_programs import OptimizerPrograms, Reached
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.state.entries import entries, release_unused

SAMPLED_PARAMETERS, SAMPLED_ELEMENTS = 8, 32
CHANGED_SHARE = 1 / 3
"""A load changes more than this share of the sample."""
PERTURBATION = 0.1
"""Between two passes of one step, a smaller relative change doesn't count, since methods such as SAM undo it."""
HABIT_CHANGES, HABIT_ROUNDS, HABIT_FACTOR = 2, 20, 10
"""After 2 changes within 20 rounds, as with Lookahead, a further change is an edit unless it is 10 times as large."""
STEPS_BETWEEN_LOOKS = 11
"""Only one in this many steps calls `_is_put_back`, since the call makes the host wait for a GPU. A prime number is
unlikely to coincide with a period of the script."""


class Loads:
    """Compares the weights at a training pass with the weights that the plan has left.

    Before the first iteration of a run, any change counts as a load.
    """

    def __init__(self, scheduled: ScheduledPlan, connection: Connection, options: AttachOptions, is_new: bool) -> None:
        """`is_new` is False if the states of the plan come from a run that has already trained."""
        manifest, self._weights = scheduled.manifest, scheduled.parameters.local
        self._connection, self._programs, self._options = connection, connection.programs, options
        self._watches = manifest.shows_one_model and bool(self._programs or any(b.staleness for b in manifest.bodies))
        """Whether each pass looks at the weights. Other plans notice only `load_state_dict`."""
        self._restarts_alone = all(map(_can_restart_alone, manifest.bodies))
        sampled = [w for w in self._weights[:: len(self._weights) // SAMPLED_PARAMETERS + 1] if w.numel()]
        sizes = [min(w.numel(), SAMPLED_ELEMENTS) for w in sampled]
        self._sampled = [(w, (size,), (w.numel() // size,)) for w, size in zip(sampled, sizes, strict=True)]
        """Some parameters, each with the size and the stride of its sample."""
        self._sample: torch.Tensor | None = None
        """The sample of the weights before any change by the script. It is valid while `_marks` is current."""
        self._marks: list[object] = []
        self._user_calls = self._votes = 0
        self.calls = Counter[int]()
        """By the id of a module, the number of its `load_state_dict` calls since the last pass or step."""
        self._is_first, self._has_states = is_new, not is_new
        """If the plan's states were loaded, weights that are loaded before or after them cause no new start."""
        self._old_checksum = int(checksum(self._weights)) if is_new and self._programs else None
        """The checksum of the weights at attach, or just before the first of `calls`."""
        self._was_written = False
        """Whether weights were written in place before the first of `calls`, as torch.distributed.checkpoint does."""
        self._habit, self._counts_steps = Habit(), manifest.exchanges_gradients or not self._programs.result_buckets
        self._rounds = self._results = self._put_backs = 0
        """`_rounds` is the clock of `Habit`. It counts the steps that apply a mean, or all steps if `_counts_steps`."""
        self._after_step: torch.Tensor | None = None
        self._last_write: tuple[torch.Tensor, ...] = ()
        """The samples before and after the plan's last write since the step, such as the one that hides the result."""

    # --- the weights as the plan has left them

    def accept(self, has_states: bool = False) -> None:
        """Accept the weights as they are. `has_states` says that the plan's state was loaded."""
        self._sample = self.take_sample() if self._watches else None
        self._marks = list(map(_write_mark, self._programs.per_optimizer))
        self._user_calls = count_user_calls(self._options.group) if self._watches else 0
        self._old_checksum, self._has_states, self._is_first = None, has_states, False
        self.calls.clear()

    def step_ended(self) -> None:
        if (results := self._programs.results) != self._results or self._counts_steps:
            self._rounds, self._results = self._rounds + 1, results
        self.accept()
        self._after_step, self._last_write = self._sample, ()

    def before_step(self, t: int) -> bool:
        """Return whether the script has loaded other weights since the backward pass of the programs' iteration `t`.

        Raises ModelError (RX0474) when it finds a copy of the result for the second time. One copy does little harm.
        """
        is_due = (t + 1) % STEPS_BETWEEN_LOOKS == 0 and self._programs.result_buckets
        if is_due and self._after_step is not None and self._last_write:
            if _is_put_back(torch.stack([self._after_step, *self._last_write, self.take_sample()])):
                self._put_backs += 1
            if self._put_backs > 1:
                raise ModelError(
                    "RX0474", "the script copies the weights before the forward pass and puts the copy back before "
                    "optimizer.step(), which undoes the plan's changes of the weights",
                    "copy and change the weights in a forward pre-hook of the model, or take a spec such as quickstart",
                )  # fmt: skip
        if not (self.calls and self._watches) or self._sample is None:
            return False
        return _is_replaced(self._sample.cpu(), self.take_sample().cpu(), PERTURBATION)

    def renew_sample(self) -> None:
        """Renew the sample if the plan has completed the weights, or has shown or hidden the result."""
        marks = list(map(_write_mark, self._programs.per_optimizer))
        if self._sample is not None and marks != self._marks:
            before, self._sample = self._sample, self.take_sample()
            self._last_write = before, self._sample
        self._marks = marks

    def take_sample(self) -> torch.Tensor:
        """Return evenly spaced elements of some parameters, without a wait for their device."""
        parts = [weight.data.as_strided(size, stride) for weight, size, stride in self._sampled]
        return torch.cat(parts) if parts else torch.empty(0, device="cpu")

    # --- changes by the script

    def before_load(self, module: nn.Module) -> None:
        if not self.calls:
            self._programs.complete()
            self.renew_sample()
        self.calls[id(module)] += 1
        if self._old_checksum is None and not self._has_states:
            self._old_checksum = int(checksum(self._weights))
            self._sample = self.take_sample() if self._sample is None else self._sample
            self._was_written = any(programs.changed_weight() for programs in self._programs.per_optimizer)

    @property
    def are_weights_untouched(self) -> bool:
        self.renew_sample()
        return self._sample is not None and torch.equal(self._sample, self.take_sample())

    @property
    def has_loaded(self) -> bool:
        """Whether `load_state_dict` has changed the weights, or anything has before the first iteration."""
        if self._old_checksum is None:
            return False
        is_same = int(checksum(self._weights)) == self._old_checksum
        if self._is_first or (is_same and max(self.calls.values()) > 1):  # two calls have swapped in and out
            return not is_same
        return not self.are_weights_untouched if self._watches else self._was_written or not is_same

    def settle(self, follows_pass: bool, in_backward: bool, is_pass: bool) -> bool:
        """Start anew if other weights were loaded, and return whether they were.

        `follows_pass` says that a training pass has run since the last step, and `is_pass` that one begins now.
        """
        is_loaded = self.has_loaded
        if not (self._is_first or self._has_states):
            is_loaded = self._is_load(is_loaded, follows_pass)
            # Rank 0 may have loaded its own checkpoint, which has changed the weights of the other workers only.
            may_be_load = is_loaded or (not self._watches and max(self.calls.values(), default=0) == 1)
            if may_be_load and not self._restarts_alone and self._options.membership is None:
                is_loaded = self._vote(is_loaded)
        if is_loaded:
            self._start_anew(in_backward)
        elif self.calls:
            self._programs.accept_weights()
        self.accept(self._has_states and not is_pass)
        return is_loaded

    def _is_load(self, has_loaded: bool, follows_pass: bool) -> bool:
        self.renew_sample()
        if self._sample is None:
            return False
        has_communicated = self._watches and count_user_calls(self._options.group) != self._user_calls
        # Reading a GPU's weights makes the host wait, so it needs a sign of a load. A collective call is such a sign,
        # since workers must communicate before they all go back to a checkpoint after a spike of the loss.
        if not (has_loaded or has_communicated or (self._watches and self._sample.is_cpu)):
            return False
        before, after = self._sample.cpu(), self.take_sample().cpu()
        if not has_loaded or has_communicated:
            if torch.equal(before, after):
                return False
            rounding = 2 * max(torch.finfo(weight.dtype).eps for weight, _, _ in self._sampled)
            if not _is_replaced(before, after, PERTURBATION if follows_pass and not has_communicated else rounding):
                return False
        if not self._habit.includes(self._rounds, before, after):
            return True
        if self._watches or self._restarts_alone:
            return False
        advise(  # an edit would not reach the messages in flight, nor the neighbours' copies of the weights
            "the script loads other weights every few steps, and each load discards the exchanges in flight. Change "
            "the parameters in place instead of calling load_state_dict, or use a spec such as late_updates"
        )
        return True

    def _vote(self, is_loaded: bool) -> bool:
        """Return whether any worker has found a load.

        Raises ExchangeError (RX0605) if the other workers train on, and so come to wait for this worker elsewhere.
        """
        groups, detector, self._votes = self._connection.groups, self._connection.groups.detector, self._votes + 1
        store, keys = groups.store, [f"load/{self._votes}/{rank}" for rank in range(groups.workers)]
        store.set(keys[groups.rank], str(int(is_loaded)))
        with detector.waiting("load_state_dict()") as wait:
            last_active = wait.since
            while absent := [rank for rank in detector.others if not store.check([keys[rank]])]:
                wait.ranks, now = absent, time.monotonic()
                self._connection.failures.raise_if_failed()
                answers = (detector.tracker[detector.processes[rank]].answer for rank in absent)
                last_active = last_active if all(answer and answer.waits for answer in answers) else now
                if now - last_active > SILENT or now - wait.since > groups.timeout.total_seconds():
                    raise ExchangeError(
                        "RX0605", f"rank {groups.rank} has loaded other weights, and rank {absent[0]} has not",
                        "call load_state_dict on all workers, since this spec must start anew on all of them",
                    )  # fmt: skip
                time.sleep(POLL_INTERVAL)
        return any(store.check([key]) and store.get(key) == b"1" for key in keys)

    @torch.no_grad()
    def _start_anew(self, in_backward: bool) -> None:
        """Drop the exchanges in flight, and clear all residuals and states."""
        reducer = self._connection.reducer
        if not in_backward:  # in a backward pass, the gradient exchange already has gradients of the new weights
            reducer.restore(reducer.iterations, [])
        self._programs.discard_iteration(keeps_counters=self._restarts_alone)
        for entry in entries(self._connection):
            is_in_use = in_backward and entry.bucket.holds_gradients
            if (entry.is_residual or entry.buffer.kind == "state") and not is_in_use:
                entry.view.zero_()
        for programs in self._programs.per_optimizer:
            programs.initialize(keeps_counters=self._restarts_alone)
        release_unused(self._connection)
        self._programs.resume_async()


class Habit:
    """Recognizes a script that replaces the weights regularly. As loads, such changes would stop all progress."""

    def __init__(self) -> None:
        self._recent: list[tuple[int, float]] = []
        """The round and the size of each recent change."""
        self._last = (torch.empty(0, device="cpu"),) * 2
        """The samples before and after the last change."""

    def includes(self, now: int, before: torch.Tensor, after: torch.Tensor) -> bool:
        """Note a change of the sample in round `now`, and return whether it is like the recent changes."""
        size = float((after.double() - before.double()).norm())
        # A second return to the same weights, after some training, is the load of a checkpoint and no habit.
        returns = size > 0 and torch.equal(after, self._last[1]) and not torch.equal(before, self._last[0])
        self._last = before, after
        recent = [(round, earlier) for round, earlier in self._recent if now - round < HABIT_ROUNDS]
        self._recent = [*recent, (now, size)] if math.isfinite(size) else recent
        return len(recent) >= HABIT_CHANGES and size <= HABIT_FACTOR * max(s for _, s in recent) and not returns


def _is_put_back(samples: torch.Tensor) -> bool:
    """Whether the script has copied the result, has trained on changed weights, and has put the copy back.

    The copy replaces the own weights, here 1.3, so the step would lose the lead or the unsent updates. The samples are:

        the result   with the script's noise   in the training pass   before the step
        1.2          1.25                      1.35                   1.2 instead of 1.3
    """
    result, edited, own, now = samples.cpu()
    is_hidden = own != edited
    is_back = is_hidden & (now != own) & ((now == result) | (now == edited))
    # A clamp or a mask may also give the values of the result, but only moves weights toward zero.
    return bool(is_back.sum() > CHANGED_SHARE * is_hidden.sum() and (now.abs() > own.abs())[is_back].any())


def _is_replaced(before: torch.Tensor, after: torch.Tensor, tolerance: float) -> bool:
    """Whether many elements have changed by more than the relative `tolerance`, and not all toward zero."""
    is_changed = ~torch.isclose(after, before, rtol=tolerance, atol=0, equal_nan=True)
    is_shrunk = (after.sign() * before.sign() >= 0) & (after.abs() <= before.abs())
    return bool(is_changed.sum() > CHANGED_SHARE * len(after) and (is_changed & ~is_shrunk).any())


def _write_mark(programs: OptimizerPrograms) -> object:
    """Return a value that changes whenever the programs write the weights outside of a step."""
    reached = programs.reached
    return reached is Reached.IDLE, reached is Reached.POST_STEP_DONE, programs.result.is_shown


def _can_restart_alone(body: BodyPlan) -> bool:
    """Whether a worker can start anew and keep its counters, so that it sends the messages that the others expect.

    This is not possible if the program has a warm-up, or if its states describe the weights of other workers.
    """
    if (program := body.program) is None:
        return True
    has_states = program.states or any(exchange.codec and exchange.codec.states for exchange in body.exchanges)
    delayed_blocks = {step.block for step in program.control if step.kind == ControlKind.APPLY}
    numbers = [number for kernel in program.fused_kernels for number in kernel.numbers]
    numbers += [number for path in program.paths for _, number in path.numbers]
    return not (
        (has_states and body.replication != "replicated" and body.result is None)
        or any(transfer.asynchronous or transfer.block in delayed_blocks for transfer in program.transfers)
        or any(o.kind == OperationKind.START for path in program.paths for o in path.stage(Stage.START))
        or any(step.kind == ControlKind.PHASE for step in program.control)
        or any(names(step.value) - {"workers"} for step in program.control if step.kind == ControlKind.EVERY)
        or any("t" in names(number) for number in numbers)
    )
