"""The steps of `plan.attach` that fill an AttachContext.

`check_model` needs no other worker. `prepare` depends on this worker's rank and the number of workers, and `connect`
belongs to one set of connected workers: both are repeated when the members of the run change.
"""

from __future__ import annotations

from torch import nn

from relaxc.runtime.comm.averaging import broadcast_model
from relaxc.runtime.comm.failure import FailureMonitor
from relaxc.runtime.comm.nccl import gloo_channels, nccl_channels
from relaxc.runtime.comm.process_groups import CollectiveError, connection_lost
from relaxc.runtime.comm.view_monitor import ViewMonitor
from relaxc.runtime.context import AttachContext
from relaxc.runtime.exchange.gradient_source import GradientSource
from relaxc.runtime.exchange.sharded_parameter import ShardedParameter, drop_gathered_weights, is_sharded
from relaxc.runtime.setup.consistency import compare_workers
from relaxc.runtime.setup.device_kernels import load_kernels
from relaxc.runtime.setup.make_engine import make_engine
from relaxc.runtime.setup.make_programs import make_programs
from relaxc.runtime.setup.memory_check import check_memory
from relaxc.runtime.setup.model_parameters import read_parameters, refuse_other_model
from relaxc.runtime.setup.nodes import local_size_warnings, resolve_nodes
from relaxc.runtime.setup.optimizer_checks import check_optimizers
from relaxc.runtime.setup.program_schedule import schedule_programs
from relaxc.runtime.setup.registry import refuse_attached
from relaxc.runtime.setup.sharding import check_sharding
from relaxc.runtime.setup.worker_counts import mixing_warnings, world_size_warnings
from relaxc.runtime.state.carried_state import CarriedState, restore_state
from relaxc.runtime.state.handover import Handover
from relaxc.schedule.gradients import make_schedule, unused_bodies
from relaxc.schedule.pieces import pipeline_depth


def check_model(context: AttachContext) -> list[str]:
    """Read the parameters of the model, and load the kernels for its device. Return warnings for the user.

    Raise ModelError or BuildError if the plan can't serve the model.
    """
    drop_gathered_weights(context.model)  # else an evaluation before attach hides the sharded parameters
    context.parameters = read_parameters(context.model)
    refuse_attached(context.parameters.tensors)
    check_sharding(context)
    refuse_other_model(context.compiled, context.parameters)
    messages = [*context.compiled.cautions, *check_optimizers(context)]
    load_kernels(context)
    return messages


def prepare(context: AttachContext, rank: int, workers: int) -> list[str]:
    """Schedule the plan for this number of workers. Return warnings for the user.

    Raise ModelError or ExchangeError if the plan can't serve it.
    """
    context.manifest = manifest = resolve_nodes(context.compiled, rank, workers, context.group)
    context.schedule = make_schedule(manifest, context.parameters.parameters, workers, rank)
    context.program_schedule = schedule_programs(manifest, context.parameters, context.schedule, context.optimizers)
    mixing = mixing_warnings(manifest, workers)
    check_memory(context)
    # Warn only about selectors with a name, which may be misspelled. It is normal for a shape to match no parameter.
    unused = [body for body in unused_bodies(manifest, context.schedule.bodies) if '"' in body.statement]
    return [
        *(f"`{body.statement}` governs no parameter of this model" for body in unused),
        *local_size_warnings(context.compiled),
        *mixing,
        *world_size_warnings(manifest, workers),
    ]


def connect(context: AttachContext, carried: CarriedState | None = None) -> None:
    """Compare the plan with the other workers' and make the engines that exchange gradients and weights.

    `carried` is this worker's state from the previous view, if the members of the run have changed.
    """
    models_are_equal, max_latency = compare_workers(context)
    context.pipeline_depth = pipeline_depth(max_latency)
    channels = gloo_channels(context.runtime, context.groups, context.pipeline_depth)
    handover = None if context.membership is None else Handover(context, carried)
    if handover is None and not models_are_equal:
        try:
            broadcast_model(context.model, context.groups)
        except CollectiveError as error:
            raise connection_lost(context.groups.rank, error) from error
    if context.uses_nccl:
        channels = nccl_channels(context.runtime, context.manifest, context.groups, context.parameters.device)
    context.failures = (
        FailureMonitor(context.groups)
        if context.membership is None
        else ViewMonitor(context.groups, context.membership)
    )
    context.sources = tuple(_source(context, tensor) for tensor in context.parameters.tensors)
    context.gradients = make_engine(context, channels.gradients)
    context.programs = make_programs(context, channels.programs)
    if handover is not None:
        restore_state(context, handover.complete())
        handover.catch_up()


def _source(context: AttachContext, parameter: nn.Parameter) -> GradientSource:
    """The C++ runtime's access to a parameter."""
    source: GradientSource
    if is_sharded(parameter):
        source = context.runtime.ShardedSource(ShardedParameter(parameter))
    else:
        source = context.runtime.AutogradSource(parameter, context.gradient_as_bucket_view)
    return source
