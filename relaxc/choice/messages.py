"""The lines of the log about the choice. Rank 0 writes them."""

from __future__ import annotations

import logging
import shlex

import torch.distributed as dist

from relaxc.choice.account import Account
from relaxc.choice.heterogeneity import MOST_STEPS, THRESHOLD
from relaxc.choice.policy import Policy, Trial, obstacle_for
from relaxc.choice.reports import StepReport
from relaxc.choice.search import alone_note, describe_link
from relaxc.choice.times import TypicalStep
from relaxc.log import logger
from relaxc.planner import ladder
from relaxc.planner.inquiry import Candidate
from relaxc.units import format_seconds


class ChoiceLog:
    """Logs each decision with its reason. `torch_name` is the name of torch's own exchange."""

    def __init__(self, torch_name: str, account: Account) -> None:
        self._torch_name = torch_name
        self._account = account
        self._is_first_process = dist.get_rank() == 0
        self._said: set[str] = set()
        self.reason = ""
        """The last line that has explained a decision."""

    def name_of(self, rung: int) -> str:
        return ladder.shipped().names[rung] if rung else self._torch_name

    def _say(self, line: str, level: int = logging.INFO, once: str = "") -> None:
        """Log a line on rank 0. If `once` names a topic, only the first line of this topic is logged."""
        if self._is_first_process and once not in self._said:
            logger.log(level, "%s", line)
        self._said |= {once} - {""}

    def _decide(self, line: str, level: int = logging.INFO, stays: bool = False, once: str = "") -> None:
        """Log a decision. With `stays`, no switch follows, so the account gets the line for the current plan."""
        self.reason = line
        if stays:
            self._account.explain(line)
        self._say(line, level, once)

    # --- the run stays

    def stays_while_fast(self, times: TypicalStep) -> None:
        if not self.reason:
            self._decide(f"{times}, so the run stays with {self._torch_name}", stays=True)

    def stays_for_good(self, reason: str) -> None:
        self._decide(f"the run stays with {self._torch_name}, since {reason}", stays=True)

    def notes_join(self) -> None:
        self._say(
            "the script uses join(), so the run changes its plan only where the script enters join()", once="join"
        )

    def sees_no_step(self) -> None:
        self._say(f"the run stays with {self.name_of(0)} as long as no torch.optim.Optimizer updates the model")

    def has_no_reports(self, reason: str) -> None:
        self._say(f"the run no longer changes its plan, since {reason}", logging.WARNING)

    def has_several_limits(self, lowest: int) -> None:
        name = ladder.shipped().names[lowest]
        line = f"the workers have different values of --up-to, so the run takes the lowest: {name}"
        self._say(line, logging.WARNING, once="limits")

    # --- data by site

    def measures_heterogeneity(self) -> None:
        self._say(f"before any local steps, the run compares the workers' gradients in up to {MOST_STEPS} steps")

    def finds_sites(self, heterogeneity: float) -> None:
        self._say(
            f"the workers' data differ: their heterogeneity is {heterogeneity:.2f}, and equal data have at most "
            f"{THRESHOLD}. So the run uses the efficiencies of relaxc's benchmark tasks with data by site"
        )

    # --- trials

    def follows_answer(self, policy: Policy, chosen: Candidate | None, times: TypicalStep, report: StepReport) -> None:
        """Log the measurement and the decision. Only once in a run, also log a much faster rung beyond the limit."""
        assert report.answer is not None
        answer, habits = report.answer, report.habits or ()
        measurement = describe_link(report.step, times, answer, report)
        obstacles = (obstacle_for(each, habits) for each in answer.candidates if each.rung <= policy.limit)
        if habit := next(filter(None, obstacles), None):
            measurement += f". Some plans with a delay or local steps are ruled out, since {habit}"
        self._say(measurement)
        if chosen is None:
            note = alone_note(answer, times.step / answer.running_efficiency, report)
            name = self.name_of(policy.rung)
            self._decide(f"the run stays with {name}, since no allowed plan is clearly faster{note}", stays=True)
        else:
            note = alone_note(answer, chosen.time_to_loss, report)
            self._decide(f"the run switches to {chosen.name} for a trial: {chosen.description}{note}")
        if len(report.machines) > 1 and (offered := policy.offered(answer, times, habits)):
            line = f"`--up-to {offered.name}` allows a faster plan, in which {offered.description}"
            self._say(line, once="offer")

    def tries_earlier(self, rung: int, times: TypicalStep, report: StepReport) -> None:
        self._decide(f"iteration {report.step}: {times}, so the run tries {self.name_of(rung)} again")

    def ends_trial(self, trial: Trial, times: TypicalStep, last_rung: int, is_kept: bool) -> None:
        name, last_name = self.name_of(trial.rung), self.name_of(last_rung)
        now, before = format_seconds(times.step), format_seconds(trial.before.step)
        comparison = f"a step takes {now} with {name}, and took {before} with {last_name}"
        if not is_kept:
            if times.step < trial.before.step and trial.efficiency < 1:
                comparison += f". This gain doesn't make up for the plan's median efficiency of {trial.efficiency:.2f}"
            self._decide(f"the run goes back to {last_name}: {comparison}")
            return
        option = f". `--spec {shlex.quote(ladder.shipped().specs[trial.rung])}` repeats this choice"
        self._decide(f"the run keeps {name}: {comparison}{option if trial.rung else ''}", stays=True)

    # --- failures and checkpoints

    def rules_out(self, rung: int, reason: str, next_rung: int) -> None:
        line = f"{self.name_of(rung)} is ruled out, and the run goes on with {self.name_of(next_rung)}: {reason}"
        self._decide(line, logging.WARNING)

    def goes_back(self, reason: str) -> None:
        self._decide(f"the run goes back to {self._torch_name}, since {reason}")

    def resumes(self, rung: int) -> None:
        self._decide(f"the run goes on with {self.name_of(rung)}, since its checkpoint was saved with this plan")

    def cannot_resume(self, reason: str) -> None:
        self._say(f"the run can't go on with the plan of its checkpoint, and chooses anew: {reason}", logging.WARNING)

    def makes_equal(self) -> None:
        line = (
            "the ranks have loaded different optimizer states, as a plan with local steps saves them. With "
            f"{self._torch_name} their weights would drift apart, so the run averages the weights and the states"
        )
        self._say(line, logging.WARNING)
