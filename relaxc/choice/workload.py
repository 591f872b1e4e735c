"""Turns the models of a run and its measured steps into the input of the formula (planner/precisions.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from relaxc.choice.model import ChosenModel
from relaxc.choice.reports import ModelSize, StepReport
from relaxc.choice.times import TypicalStep
from relaxc.planner.precisions import Candidate, Workload
from relaxc.protocol.parameters import Parameter


def size_of(models: Sequence[ChosenModel]) -> ModelSize:
    """Return the size of all models. Parameters that a plan sends alike count as one, so that a report stays short."""
    elements = Counter[tuple[int, str]]()
    for model in models:
        elements += model.elements
    parameters = [Parameter(0, "", (count,) + (1,) * (ndim - 1), dtype) for (ndim, dtype), count in elements.items()]
    return ModelSize(parameters, sum(model.torch_bytes for model in models), models[0].shards_on_host)


def workload_of(report: StepReport, times: TypicalStep, model: ChosenModel, running: Candidate | None) -> Workload:
    """Return the workload whose link explains the `times` of the `running` plan. It is the same in all processes."""
    assert report.size is not None
    replicas, machines = model.group.size(), len(report.machines)
    workload = Workload(
        parameters=report.size.parameters,
        torch_bytes=report.size.torch_bytes,
        shards=report.size.shards,
        hosts=replicas if machines == 1 else min(machines, replicas),
        computing=times.computing,
        latency=report.latency,
        passes=times.passes,
        exchanges=times.exchanges,
        overlaps=model.overlaps,
    )
    return workload.with_measured_wait(workload.exchange_bytes(running), times.waiting)
