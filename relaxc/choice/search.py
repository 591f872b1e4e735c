"""Asks the planner and builds plans in the background, while the run trains on."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist

import relaxc
from relaxc.background import BackgroundCall, SpareCores
from relaxc.choice.builds import PlanBuild
from relaxc.choice.model import ChosenModel, WatchedModel
from relaxc.choice.reports import StepReport
from relaxc.choice.times import TypicalStep
from relaxc.errors import RelaxError
from relaxc.manifest import Manifest
from relaxc.planner import ladder
from relaxc.planner.inquiry import FASTEST_LINK, NOTABLE_FACTOR, Predictions, Question
from relaxc.protocol.parameters import Parameter
from relaxc.training.plan import Plan
from relaxc.units import format_rate, format_seconds

SLOWER_FACTOR = 3
"""The run asks again if the waits have grown by this factor since a question, or the computing has shrunk by it."""


def question_of(
    running: int | Manifest,
    of_models: Sequence[Sequence[Parameter]],
    model: WatchedModel,
    times: TypicalStep,
    report: StepReport,
    offloads: bool,
    has_sites: bool = False,
) -> Question:
    """Return the question for the planner. Several models count as one model, with the device and group of `model`."""
    parameters: list[Parameter] = []
    for position, of_model in enumerate(of_models):
        prefix, first = f"{position}." if len(of_models) > 1 else "", len(parameters)
        parameters += [replace(p, number=first + p.number, name=prefix + p.name) for p in of_model]
    replicas = model.group.size()
    traced = model.worker.runner.checked.compiled.trace if model.worker and len(of_models) == 1 else None
    hosts = min(len(report.machines), replicas)
    return Question(
        running=running,
        parameters=tuple(parameters),
        trace=traced,
        device=model.device.type,
        offloads=offloads,
        hosts=hosts,
        per_host=math.ceil(replicas / hosts),
        computing=times.computing,
        waiting=times.waiting,
        passes=times.passes,
        exchanges=times.exchanges,
        overlaps=model.overlaps,
        latency=report.latency,
        spare_memory=report.spare_memory,
        has_sites=has_sites,
    )


def ask(question: Question, is_idle: bool = False) -> BackgroundCall[Predictions]:
    """Start the *inquiry*: the process that answers a question."""
    return BackgroundCall("relaxc.planner.inquiry:answer", question, Predictions, is_idle)


def describe_link(step: int, times: TypicalStep, answer: Predictions, report: StepReport) -> str:
    """Return the line of the log with the measurement that has led to a decision."""
    link = "a link" if len(report.machines) > 1 else "this machine's own link"
    rate = f" of about {format_rate(answer.rate)}" if answer.rate < FASTEST_LINK else ""
    return f"iteration {step}: {times} on {link}{rate} with a latency of {format_seconds(report.latency)}"


def alone_note(answer: Predictions, time_to_loss: float, report: StepReport) -> str:
    is_faster = len(report.machines) > 1 and answer.alone * (1 + ladder.shipped().tolerance) < time_to_loss
    return ". One machine alone would probably reach a loss sooner" if is_faster else ""


class Search:
    """Runs the inquiry on rank 0, and the builds of this process.

    `times` has the step times about which the planner was asked. It is None while no question is open.
    """

    def __init__(self, device: torch.device) -> None:
        self.times: TypicalStep | None = None
        self.has_sites = False
        """Whether the last question to the planner has stated that the workers' data differ."""
        self._device = device
        self._cores = SpareCores()
        self._is_idle = False
        """Whether the background processes get the idle priority."""
        self._inquiry: BackgroundCall[Predictions] | None = None
        self._builds: dict[int, PlanBuild] = {}
        self._of_checkpoints: dict[int, Plan] = {}

    def start(
        self, models: Sequence[ChosenModel], rung: int, times: TypicalStep, report: StepReport, has_sites: bool
    ) -> None:
        """Ask which rungs would be faster than `rung`, whose steps have the `times`."""
        if self.times is None:  # During a search, its own processes keep the cores busy.
            self._is_idle = self._cores.are_enough()
        self.times, self._inquiry = times, None  # ends the old process before the new one starts
        self.has_sites = has_sites
        if dist.get_rank() == 0:
            running = rung or min(model.equivalent_rung for model in models)
            of_models = [tuple(model.parameters.values()) for model in models]
            question = question_of(running, of_models, models[0], times, report, models[0].offloads, has_sites)
            self._inquiry = ask(question, self._is_idle)

    def stop(self, keeps_builds: bool = False) -> None:
        """Forget the question, and end the background processes. The plans that are ready stay."""
        self.times = self._inquiry = None
        if not keeps_builds:
            self.build((), ())

    def is_stale(self, times: TypicalStep) -> bool:
        """Whether the planner must be asked: no question is open, or the times have changed since the question.

        The waits may grow more than they may shrink, since the builds themselves slow the steps. The first steps
        seem to compute for too long on a link with a long latency, since they wait for the first report.
        """
        if self.times is None or self.times.computing > SLOWER_FACTOR * times.computing:
            return True
        return not 1 / NOTABLE_FACTOR <= times.waiting / self.times.waiting <= SLOWER_FACTOR

    @property
    def answer(self) -> Predictions | None:
        return None if self._inquiry is None else self._inquiry.result

    @property
    def error(self) -> str:
        error = "" if self._inquiry is None else self._inquiry.error
        return error and f"the planner has failed: {error}"

    def build(self, rungs: Collection[int], models: Sequence[ChosenModel]) -> None:
        """Build these rungs for the dtypes of the models. End all other builds that still run."""
        dtypes = {parameter.dtype for model in models for parameter in model.parameters.values()}
        self._builds = {
            rung: build
            for rung, build in self._builds.items()
            if (rung in rungs or build.is_ready) and dtypes <= build.dtypes
        }
        for rung in rungs:
            if rung not in self._builds:
                self._builds[rung] = PlanBuild(ladder.shipped().specs[rung], self._device, dtypes, self._is_idle)

    def build_now(self, rung: int, limit: int) -> str:
        """Build the rung of a checkpoint, and wait for it. Return why the run can't take it, or an empty string."""
        if rung > limit:
            names = ladder.shipped().names
            return f"{names[rung]} needs `--up-to {names[rung]}`" if rung < len(names) else "its plan is unknown"
        try:
            if rung:
                self._of_checkpoints[rung] = relaxc.compile(ladder.shipped().specs[rung])
        except RelaxError as error:
            return error.message
        return ""

    @property
    def ready(self) -> list[int]:
        return [rung for rung, build in self._builds.items() if build.is_ready]

    @property
    def refusals(self) -> dict[int, str]:
        return {rung: f"it can't be built: {build.error}" for rung, build in self._builds.items() if build.error}

    def plan(self, rung: int) -> Plan | None:
        """Return the plan of a rung that has been built. Rung 0 has none."""
        return None if rung == 0 else self._of_checkpoints.get(rung) or self._builds[rung].plan
