"""Builds the plan for the next trial in the background, while training continues."""

import socket

import torch

from relaxc.attach.plan import Plan
from relaxc.autotune.builds import PlanBuild
from relaxc.autotune.times import TypicalStep
from relaxc.base.background import SpareCores
from relaxc.predict.cost_model import NOTABLE_FACTOR, Candidate, Estimate

SLOWER_FACTOR = 3
"""The run picks a plan anew if, during a build, the wait grows or the computing time shrinks by this factor."""


class TrialPreparer:
    """Runs the builds of this process, and knows which plan connects next.

    `proposal` is the plan that the run waits for, and `times` has the step times that led to the proposal.
    Both are None while the policy has proposed no plan.
    """

    def __init__(self, device: torch.device) -> None:
        self.proposal: Estimate | None = None
        self.times: TypicalStep | None = None
        self.connecting: Candidate | None = None
        """The plan that all processes have built, and that the models connect now."""
        self._device = device
        self._cores = SpareCores()
        self._is_idle = False
        """Whether the builds get the idle priority."""
        self._builds: dict[str, PlanBuild] = {}

    @property
    def candidate(self) -> Candidate | None:
        """The plan that the run builds or connects."""
        return self.connecting or (None if self.proposal is None else self.proposal.candidate)

    @property
    def is_active(self) -> bool:
        return self.candidate is not None

    @property
    def building(self) -> str | None:
        """The spec whose build the run waits for, on this host or on another."""
        return self.candidate.spec if self.candidate is not None and self.connecting is None else None

    def start(self, proposal: Estimate, times: TypicalStep, dtypes: set[str]) -> None:
        """Build a plan for parameters of `dtypes`, unless its build has begun. End any other running build."""
        assert proposal.candidate is not None
        if self.proposal is None:  # Builds that are already running would make the cores look busy.
            self._is_idle = self._cores.are_enough()
        self.proposal, self.times = proposal, times
        spec = proposal.candidate.spec
        self._builds = {
            name: build
            for name, build in self._builds.items()
            if (name == spec or build.is_ready) and dtypes <= build.dtypes
        }
        if spec not in self._builds:
            self._builds[spec] = PlanBuild(spec, self._device, dtypes, self._is_idle)

    def stop(self) -> None:
        """Forget the proposal, and end its build. The plans that are ready stay."""
        self.proposal = self.times = self.connecting = None
        self._builds = {spec: build for spec, build in self._builds.items() if build.is_ready}

    def is_stale(self, times: TypicalStep) -> bool:
        """Whether the policy must pick a plan: there is no proposal, or the times have changed since the pick.

        The limit for longer waits is wider than the limit for shorter waits, since the builds themselves slow the
        steps. On a link with a long latency, the first steps wait for the first report, which looks like computing.
        """
        if self.times is None or self.times.computing > SLOWER_FACTOR * times.computing:
            return True
        return not 1 / NOTABLE_FACTOR <= times.waiting / self.times.waiting <= SLOWER_FACTOR

    @property
    def built(self) -> list[str]:
        return [spec for spec, build in self._builds.items() if build.is_ready]

    @property
    def error(self) -> str:
        """Why a build has failed on this host, or an empty string."""
        error = next((build.error for build in self._builds.values() if build.error), "")
        return error and f"host {socket.gethostname()} can't build a plan: {error}"

    def plan(self, candidate: Candidate) -> Plan:
        """Return a plan that has been built."""
        plan = self._builds[candidate.spec].plan
        assert plan is not None
        return plan
