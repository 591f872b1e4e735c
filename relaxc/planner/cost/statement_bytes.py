"""The bytes of one statement without a model, for `relaxc explain` and editors. They are counted for one matrix."""

from __future__ import annotations

import math

from msgspec.structs import replace

from relaxc.compiler.ir.program import Body, PhaseBlock
from relaxc.manifest import Manifest
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.plan_schedule import Schedule, schedule_plan

MATRIX = Parameter(0, "matrix", (1000, 1000), "f32")


def schedule_statement(manifest: Manifest, number: int, workers: int) -> Schedule:
    """Return the schedule of a plan in which statement `number` governs MATRIX, whatever its selector is."""
    alone = replace(manifest, bodies=(replace(manifest.bodies[number], selector=None),))
    return schedule_plan(alone, [MATRIX], workers, rank=0)


def first_iteration(body: Body, phase_block: str) -> float:
    """Return the iteration in which a `phase` block begins. It is infinite for "", the time after the last block."""
    return next((s.first for s in body.statements if isinstance(s, PhaseBlock) and s.name == phase_block), math.inf)
