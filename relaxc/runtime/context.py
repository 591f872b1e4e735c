"""What `plan.attach` knows of one model and its workers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.manifest import Manifest
from relaxc.runtime.comm.failure import FailureMonitor
from relaxc.runtime.comm.nccl import uses_nccl
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.exchange.gradient_engine import GradientEngine
from relaxc.runtime.exchange.gradient_source import GradientSource
from relaxc.runtime.execution.programs import ProgramRuntime
from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.setup.model_parameters import ModelParameters
from relaxc.runtime.setup.program_schedule import ScheduledPrograms
from relaxc.schedule.gradients import Schedule


@dataclass
class Progress:
    """How far a worker has come in the run."""

    iterations: int = 0
    """Steps of the optimizer that the plan has completed."""
    last_result: tuple[int, int] = (0, 0)
    """The view and the sequence number of the last collective result that this worker has applied. The worker with the
    largest pair has the newest state. The view is needed because an excluded worker may have applied a result that
    the others never got."""
    asked: dict[int, int] = field(default_factory=dict)
    """By period, the iteration at which the loop last asked `AttachedPlan.every`."""

    def add_results(self, view: int, count: int) -> None:
        """Record that the worker has applied `count` more results of `view`."""
        last_view, number = self.last_result
        if count:
            self.last_result = view, count + (number if view == last_view else 0)


@dataclass
class AttachContext:
    """The steps of attach (setup/steps.py) fill the fields in this order. The rest of the runtime only reads them."""

    compiled: Manifest
    """The manifest as the plan has it."""
    folder: Path | None
    """The plan's files."""
    library: Path | None
    """The kernels for a CPU. None if there are none, or if the model is on another device."""
    runtime: Any
    """The module of the C++ runtime."""
    model: nn.Module
    optimizers: tuple[torch.optim.Optimizer, ...]
    scaler: Any
    check_every: int
    group: dist.ProcessGroup | None
    """The user's process group, whose members exchange gradients and weights. None stands for all processes."""
    timeout: timedelta | float | None
    """The user's limit for waits, in seconds."""
    membership: Membership | None = None
    """None if the run ends when a worker fails."""
    shared: tuple[Any, ...] = ()
    """With a membership, the user's objects that are the same on all workers, such as a learning-rate scheduler."""
    gradient_as_bucket_view: bool = False
    progress: Progress = field(default_factory=Progress)
    pre_iteration_hook: Callable[[], None] | None = None
    """Called before each iteration, while this worker sends its state to another one."""

    groups: ProcessGroups = field(init=False)
    """Set before `prepare`."""

    # Set by `check_model`: depends on the model alone.
    parameters: ModelParameters = field(init=False)
    device_library: Any = field(init=False)
    """The runtime's library of kernels for the model's device. None for a CPU."""

    # Set by `prepare`: depends on the model, this worker's rank and the number of workers.
    manifest: Manifest = field(init=False)
    """`compiled`, with the local size written in wherever the spec leaves it open."""
    schedule: Schedule = field(init=False)
    program_schedule: ScheduledPrograms = field(init=False)

    # Set by `connect`: belongs to one set of connected workers.
    pipeline_depth: int = field(init=False)
    """How many pieces a worker sends ahead over Gloo. The number is the same on all workers."""
    sources: tuple[GradientSource, ...] = field(init=False)
    """By parameter."""
    failures: FailureMonitor = field(init=False)
    gradients: GradientEngine = field(init=False)
    programs: ProgramRuntime | None = field(init=False)
    """None if no parameter has a program."""

    @property
    def uses_nccl(self) -> bool:
        """Whether exchanges go over NCCL.

        Those of a sharded model don't. FSDP uses NCCL at the same time, and two NCCL groups whose messages start in
        different orders on different ranks may wait for each other for ever.
        """
        return not self.parameters.sharded and uses_nccl(self.manifest, self.group, self.parameters.device)

    def weights_with(self, *replications: str) -> list[torch.Tensor]:
        """The local weights that are replicated between workers in one of these ways after an iteration."""
        bodies = zip(self.schedule.bodies, self.parameters.local, strict=True)
        return [tensor for body, tensor in bodies if self.manifest.bodies[body].replication in replications]
