"""Decides which rung a run tries, and whether it keeps this rung. Equal measurements give equal decisions.

The run remembers the rungs that it has kept, with rung 0 first. A *trial* measures the whole step of another rung:

    a later rung      It is tried if the planner predicts a gain, and kept if the measured gain exceeds its cost in
                      efficiency. Otherwise it is *barred* until the run is notably slower than it was in the trial.
    the earlier rung  This is the rung that the run has kept before the current one. It is tried when the link has
                      recovered, or after many steps that hardly wait. It is kept unless it is notably slower.

A rung that can't be built or attached, or whose plan has failed, is *ruled out* until the next `reset`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from relaxc.choice.habits import ScriptHabit
from relaxc.choice.times import SAMPLES, TypicalStep
from relaxc.planner.inquiry import NOTABLE_FACTOR, Candidate, Predictions

TRIAL_STEPS = 6
"""A trial measures at least this many steps."""
LONG_WAIT = 3.0
"""If a step waits for more seconds than this, one sample is enough to ask the planner."""
FAILED_TRIALS = 2
"""After this many failed trials in a row, the run tries no further rung until its waits grow."""
RECOVERY_FACTOR = 2
"""The link has recovered if the time of an exchange has fallen by this factor since the rung was kept."""
STEPS_BEFORE_RETURN = 16
"""The run tries the earlier rung only after this many steps. The number doubles with each such trial, so that the run
doesn't alternate between two rungs."""
STEPS_BEFORE_RETRY = 1000
"""A run that hardly waits tries the earlier rung again, after as much time as this many steps of that rung take. These
trials take about 1 % of the time, and find a recovery that the measurements have missed."""
LAG_STEPS, LAG_SHARE = 2, 0.05
"""A saved model may lack the updates of this many steps, or of this share of the steps so far."""
MUCH_FASTER = 1.25
"""A rung beyond the limit is offered if it reaches a loss this many times as fast as the best allowed rung."""

Habits = Collection[ScriptHabit]


@dataclass
class KeptRung:
    """A rung that the run has kept."""

    rung: int
    efficiency: float = 1.0
    link: float = 0.0
    """`TypicalStep.link` when the rung was last found to be faster than the earlier rung."""
    gain: float = 1.0
    """The step time of the earlier rung, divided by the step time of this rung."""


class Trial(NamedTuple):
    """A rung that the run measures now, and the times of the last kept rung."""

    rung: int
    efficiency: float
    before: TypicalStep
    predicted_step: float | None = None


class Policy:
    """Holds the state of the choice. `rung` is the rung that the run must be on now."""

    def __init__(self, limit: int, default_limit: int, tolerance: float) -> None:
        """The limits are positions in the ladder. Times that differ by the share `tolerance` count as equal."""
        self.default_limit = default_limit
        self._tolerance = tolerance
        self.reset(limit)

    def reset(self, limit: int) -> None:
        """Return to rung 0, and forget all measurements."""
        self.limit = limit
        self.trial: Trial | None = None
        self._kept = [KeptRung(0)]
        self._ruled_out: set[int] = set()
        self._barred: dict[int, float] = {}
        """The rungs whose trial has failed, each with its measured time to a loss."""
        self._failed_trials = 0
        self._tolerated_slowdown = NOTABLE_FACTOR
        self._longer_run: float = float("inf")
        """The step from which the run is long enough for a faster rung."""
        self._steps_before_return = STEPS_BEFORE_RETURN

    @property
    def rung(self) -> int:
        return self._kept[-1].rung if self.trial is None else self.trial.rung

    @property
    def kept_rung(self) -> int:
        return self._kept[-1].rung

    def keep(self, rung: int, efficiency: float) -> None:
        """Take the rung of a checkpoint, without a trial."""
        self._kept.append(KeptRung(rung, efficiency))

    def return_to_torch(self) -> int:
        """Go back to rung 0, and return the rung that the run has left. Excluded rungs stay excluded."""
        left = self.rung
        self.trial, self._kept = None, self._kept[:1]
        return left

    def rule_out(self, rung: int) -> bool:
        """Exclude a rung until the next `reset`, and leave it if the run is on it. Return False if it was excluded."""
        if rung in self._ruled_out:
            return False
        self._ruled_out.add(rung)
        last_kept = self.kept_rung
        self._kept = [self._kept[0], *(kept for kept in self._kept[1:] if kept.rung != rung)]
        if self.trial is not None and rung in (self.trial.rung, last_kept):
            self.trial = None
        self._tolerated_slowdown = NOTABLE_FACTOR
        return True

    # --- later rungs

    def needs_answer(self, times: TypicalStep, step: int) -> bool:
        """Whether the run waits so long that it should ask the planner for a later rung."""
        needed = 1 if times.waiting > LONG_WAIT else 2 if times.waiting > times.computing else SAMPLES
        tolerated = NOTABLE_FACTOR if step >= self._longer_run else self._tolerated_slowdown
        has_later_rung = self.rung < self.limit or self.rung == 0  # At rung 0, the log may suggest an `--up-to`.
        return has_later_rung and times.steps >= needed and times.slowdown > tolerated

    def may_try(self, rung: int, times: TypicalStep) -> bool:
        """Whether a rung is later than the current one, and is neither ruled out nor barred."""
        is_barred = NOTABLE_FACTOR * self._barred.get(rung, 0.0) > self._time_to_loss(times)
        return rung > self.rung and rung not in self._ruled_out and not is_barred

    def wanted(self, answer: Predictions, times: TypicalStep, habits: Habits, step: int) -> list[Candidate]:
        """Return the rungs to build: the best rung, if any, and then the best rung of the default tier.

        The run tries the first of these rungs that is ready, so the second rung can serve while the first one is built.
        """
        best = self._best(answer, times, habits, step, self.limit)
        meanwhile = self._best(answer, times, habits, step, min(self.limit, self.default_limit))
        return [candidate for candidate in dict.fromkeys([best, meanwhile]) if candidate is not None]

    def offered(self, answer: Predictions, times: TypicalStep, habits: Habits) -> Candidate | None:
        """Return the rung beyond the limit that a long run would take, if it is much faster than any allowed rung."""
        best = self._best(answer, times, habits, None, None)
        allowed = self._best(answer, times, habits, None, self.limit)
        to_beat = self._time_to_loss(times) if allowed is None else allowed.time_to_loss
        return best if best and best.rung > self.limit and MUCH_FASTER * best.time_to_loss <= to_beat else None

    def stay(self, answer: Predictions, times: TypicalStep, habits: Habits, step: int) -> None:
        """Keep the current rung. Ask again only if the waits grow, or the run gets long enough for longer rounds."""
        self._tolerated_slowdown = NOTABLE_FACTOR * times.slowdown
        suitable = self._faster_rungs(answer, times, habits, self.limit)
        self._longer_run = min((c.lag / LAG_SHARE for c in suitable if not _fits_run(c, step)), default=float("inf"))

    def _best(
        self,
        answer: Predictions,
        times: TypicalStep,
        habits: Habits,
        step: int | None,
        limit: int | None,
    ) -> Candidate | None:
        """Return the most exact rung that comes close to the shortest time to a loss."""
        rungs = [
            each for each in self._faster_rungs(answer, times, habits, limit) if step is None or _fits_run(each, step)
        ]
        longest = (1 + self._tolerance) * min((each.time_to_loss for each in rungs), default=0.0)
        return next((each for each in rungs if each.time_to_loss <= longest), None)

    def _faster_rungs(
        self, answer: Predictions, times: TypicalStep, habits: Habits, limit: int | None
    ) -> list[Candidate]:
        """Return the rungs that suit the script, and that are predicted to be notably faster."""
        to_beat = self._time_to_loss(times) / NOTABLE_FACTOR
        return [
            each
            for each in answer.candidates
            if self.may_try(each.rung, times)
            and (limit is None or each.rung <= limit)
            and each.time_to_loss <= to_beat
            and obstacle_for(each, habits) is None
        ]

    def _time_to_loss(self, times: TypicalStep) -> float:
        return times.step / self._kept[-1].efficiency

    # --- earlier rungs

    def should_try_earlier(self, times: TypicalStep, steps: int) -> bool:
        """Whether the run should try the earlier rung. It has been on its rung for `steps` steps."""
        kept = self._kept[-1]
        if kept.rung == 0 or steps < self._steps_before_return:
            return False
        is_retry_due = times.slowdown <= NOTABLE_FACTOR and steps >= STEPS_BEFORE_RETRY * kept.gain
        return RECOVERY_FACTOR * times.link < kept.link or is_retry_due

    # --- trials

    def try_later(self, candidate: Candidate, before: TypicalStep) -> None:
        self.trial = Trial(candidate.rung, candidate.efficiency, before, candidate.step)

    def try_earlier(self, before: TypicalStep) -> None:
        self.trial = Trial(self._kept[-2].rung, self._kept[-2].efficiency, before)
        self._steps_before_return *= 2

    def end_trial(self, times: TypicalStep) -> bool:
        """Judge the trial by its measured `times`, and return whether its rung is kept."""
        assert self.trial is not None
        trial, self.trial = self.trial, None
        self._tolerated_slowdown, self._longer_run = NOTABLE_FACTOR, float("inf")
        return self._judge_later(trial, times) if trial.rung > self.rung else self._judge_earlier(trial, times)

    def _judge_later(self, trial: Trial, times: TypicalStep) -> bool:
        # A cache may have become warm during the trial. So the plan is credited with at most the old wait.
        to_beat = min(trial.before.step, times.computing + trial.before.waiting) / self._kept[-1].efficiency
        time_to_loss = times.step / trial.efficiency
        if (1 + self._tolerance) * time_to_loss <= to_beat:
            self._kept.append(KeptRung(trial.rung, trial.efficiency, times.link, trial.before.step / times.step))
            self._failed_trials = 0
            return True
        self._barred[trial.rung] = max(time_to_loss, self._time_to_loss(trial.before))
        self._failed_trials += 1
        if self._failed_trials >= FAILED_TRIALS:
            self._tolerated_slowdown = NOTABLE_FACTOR * trial.before.slowdown
        return False

    def _judge_earlier(self, trial: Trial, times: TypicalStep) -> bool:
        if times.step / trial.efficiency <= NOTABLE_FACTOR * self._time_to_loss(trial.before):
            self._kept.pop()
            return True
        self._kept[-1].link = trial.before.link
        self._kept[-1].gain = times.step / trial.before.step
        return False


def obstacle_for(candidate: Candidate, habits: Habits) -> ScriptHabit | None:
    """Return the habit of the script that rules a rung out, if any."""
    if not candidate.has_programs:
        return None
    return next((habit for habit in habits if habit is not ScriptHabit.NO_MOMENTUM or candidate.needs_momentum), None)


def _fits_run(candidate: Candidate, step: int) -> bool:
    """Whether a model that is saved after `step` steps would lack only a few of them. A script may end any time."""
    return candidate.lag <= max(LAG_STEPS, LAG_SHARE * step)
