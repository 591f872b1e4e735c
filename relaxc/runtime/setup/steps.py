"""The three steps of `plan.attach`. attach_results.py has their results.

`check_model` needs no other worker. `prepare` depends on this worker's rank and the number of workers, and `connect`
belongs to one set of connected workers: both are repeated when the members of the run change.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import msgspec
import torch.distributed as dist
from torch import nn

from relaxc.build import native
from relaxc.runtime.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import broadcast_model
from relaxc.runtime.comm.channels import gloo_channels
from relaxc.runtime.comm.failure import FailureMonitor
from relaxc.runtime.comm.nccl import nccl_channels
from relaxc.runtime.comm.process_groups import CollectiveError, ProcessGroups, connection_lost
from relaxc.runtime.exchange.reducer import make_reducer
from relaxc.runtime.exchange.transfers import TransferCache
from relaxc.runtime.membership.view_monitor import ViewMonitor
from relaxc.runtime.model.parameters import ModelParameters, read_parameters, refuse_other_model
from relaxc.runtime.model.registry import refuse_attached
from relaxc.runtime.model.sharded_parameter import ShardedParameter, drop_gathered_weights, fsdp_groups, is_sharded
from relaxc.runtime.model.training_objects import TrainingObjects
from relaxc.runtime.setup.arguments import AttachOptions
from relaxc.runtime.setup.binding import bind_bucket, make_engine
from relaxc.runtime.setup.consistency import compare_workers
from relaxc.runtime.setup.host_memory import check_host_memory
from relaxc.runtime.setup.hosts import add_host_mean, connect_host, worker_hosts_obstacle
from relaxc.runtime.setup.kernel_choice import KernelFiles, load_kernels
from relaxc.runtime.setup.large_blocks import large_block_warnings
from relaxc.runtime.setup.make_programs import make_programs
from relaxc.runtime.setup.memory_check import check_memory
from relaxc.runtime.setup.optimizer_checks import check_optimizers
from relaxc.runtime.setup.scheduling import schedule_model
from relaxc.runtime.setup.sharding import check_sharding
from relaxc.runtime.setup.summary import obstacle_warning
from relaxc.runtime.setup.transport_vote import transport_vote
from relaxc.runtime.setup.worker_counts import mixing_warnings
from relaxc.runtime.state.handover import Handover
from relaxc.schedule.hosts import Placement
from relaxc.schedule.plan_schedule import unused_bodies


def check_model(files: KernelFiles, training: TrainingObjects, options: AttachOptions) -> CheckedModel:
    """Read the parameters of the model, and load the kernels for its device.

    Raises ModelError or BuildError if the plan can't serve the model.
    """
    drop_gathered_weights(training.model)  # else an evaluation before attach hides the sharded parameters
    ranks = dist.get_process_group_ranks(options.group) if any(map(is_sharded, training.model.parameters())) else ()
    parameters = replace(read_parameters(training.model), worker_ranks=frozenset(ranks))
    refuse_attached(parameters.tensors)
    return check_plan(files, training, parameters, options)


def check_plan(
    files: KernelFiles, training: TrainingObjects, parameters: ModelParameters, options: AttachOptions
) -> CheckedModel:
    """Do the part of `check_model` that depends on the plan. Another plan may still be attached to the parameters."""
    compiled = msgspec.structs.replace(files.manifest, trace=options.trace, overlaps_forward=options.overlaps_forward)
    check_sharding(compiled, training.model, parameters, options)
    refuse_other_model(compiled, parameters)
    warnings = (*compiled.cautions, *check_optimizers(compiled, parameters, training.optimizers))
    return CheckedModel(compiled, training, parameters, load_kernels(files, parameters, options.offload), warnings)


def prepare(checked: CheckedModel, options: AttachOptions, hosts: Placement) -> ScheduledPlan:
    """Decide whether the workers are the hosts or their processes, and schedule the plan for these workers.

    Raises ModelError or ExchangeError if the plan can't serve this number of workers.
    """
    obstacle = worker_hosts_obstacle(checked, options, hosts)
    rank, workers = (hosts.number, hosts.count) if obstacle is None else (hosts.rank, len(hosts.by_rank))
    manifest, parameters = checked.compiled, checked.parameters
    schedule, optimizer_groups = schedule_model(manifest, parameters, checked.training.optimizers, workers, rank)
    # Warn only about selectors with a name, which may be misspelled. It is normal for a shape to match no parameter.
    unused = [body for body in unused_bodies(manifest, schedule.bodies) if '"' in body.statement]
    warnings = (
        *(f"`{body.statement}` governs no parameter of this model" for body in unused),
        *mixing_warnings(manifest, workers),
        *(large_block_warnings(manifest, schedule) if checked.device.type == "cuda" else ()),
    )
    scheduled = ScheduledPlan(manifest, parameters, schedule, optimizer_groups, hosts, warnings)
    if obstacle is not None and obstacle.reason and hosts.rank == 0:
        scheduled = replace(scheduled, warnings=(*warnings, obstacle_warning(scheduled, obstacle)))
    check_memory(scheduled, checked.device)
    if checked.offloads:
        check_host_memory(schedule)
    return scheduled


def connect(
    checked: CheckedModel,
    scheduled: ScheduledPlan,
    options: AttachOptions,
    groups: ProcessGroups,
    start_handover: Callable[[], Handover] | None = None,
    running: FailureMonitor | None = None,
) -> Connection:
    """Compare the plan with the other workers' plans, and make the engines that exchange gradients and weights.

    In a run with a membership, `start_handover` brings all members to the same state. In other runs all workers get
    the weights of rank 0. In a change of the plan, `running` is the monitor of the run, and the model stays as it is.
    """
    parameters, membership = checked.parameters, options.membership
    drop_gathered_weights(checked.training.model)  # A change of the plan may follow an evaluation.
    vote = transport_vote(checked, scheduled.manifest, options, groups)
    models_are_equal, window, transport = compare_workers(checked, scheduled, options, groups, vote, bool(running))
    handover = None if start_handover is None else start_handover()
    if not models_are_equal:
        try:
            broadcast_model(checked.training.model, groups)
        except CollectiveError as error:
            raise connection_lost(groups.rank, error) from error
    if transport.name == "nccl":
        channels = nccl_channels(scheduled.schedule, groups, parameters.device)
    else:
        channels = gloo_channels(groups, window)
    failures = running or (FailureMonitor(groups) if membership is None else ViewMonitor(groups, membership))
    sources = _sources(checked.training.model, parameters, options.gradient_as_bucket_view)
    schedule, worker_hosts = scheduled.schedule, scheduled.worker_hosts
    host = None if worker_hosts is None else connect_host(checked, scheduled, options, groups, failures)
    engine = make_engine(checked, groups, failures, channels.gradients, hosts=worker_hosts)
    buckets = [bind_bucket(checked, bucket, sources, engine) for bucket in schedule.gradient_buckets]
    transfers = TransferCache(engine, worker_hosts)
    reducer = make_reducer(engine, transfers, buckets, schedule.used_parameters, parameters.parameters, sources)
    if host is not None:
        add_host_mean(reducer, host.engine, scheduled, sources)
    programs = make_programs(checked, scheduled, sources, groups, failures, channels.programs, window, membership)
    buckets += [bucket for group in programs.lockstep_groups for bucket in group.buckets]
    connection = Connection(
        groups, failures, sources, tuple(buckets), engine, transfers, reducer, programs, transport, host
    )
    return connection if handover is None else handover.restore(connection)


def _sources(model: nn.Module, parameters: ModelParameters, as_bucket_view: bool) -> tuple[native.GradientSource, ...]:
    """The C++ runtime's access to each parameter."""
    groups = fsdp_groups(model)
    return tuple(
        native.ShardedSource(ShardedParameter(p, groups.get(id(p)), parameters.worker_ranks))
        if is_sharded(p)
        else native.AutogradSource(p, as_bucket_view)
        for p in parameters.tensors
    )
