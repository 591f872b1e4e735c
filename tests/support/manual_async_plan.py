"""A plan for `relax weights { topology = T, delay = async }`, written by hand.

The weights are mixed in the background. When the mix is complete, its change is added to the current weights.
"""

from __future__ import annotations

from typing import Any

import manual_plans as by_hand
from operands import operands

from relaxc.manifest import (
    ControlPlan,
    FusedKernelPlan,
    KernelPlan,
    Manifest,
    OperationPlan,
    PathPlan,
    ProgramPlan,
    SavedValuePlan,
    TransferPlan,
)
from relaxc.runtime.plan import Plan

BLOCK = 1


def _add(target: str, factor: float, other: str) -> FusedKernelPlan:
    kernel = KernelPlan("add", "fused", "f32", operands(target, other))
    late = tuple(name for name in (target, other) if name in ("buffer.0", "saved.0")) if target == "weight" else ()
    return FusedKernelPlan((kernel,), (factor,), operands(target), None, None, operands(*late))


FUSED_KERNELS = (
    _add("buffer.0", -1.0, "buffer.0"), _add("buffer.0", 1.0, "weight"), _add("saved.0", -1.0, "saved.0"),
    _add("saved.0", 1.0, "weight"), _add("weight", 1.0, "buffer.0"), _add("weight", -1.0, "saved.0"),
)  # fmt: skip


def _compute(*numbers: int) -> tuple[OperationPlan, ...]:
    return tuple(OperationPlan("compute", number, False, "") for number in numbers)


START = {"start": (*_compute(0, 1, 2, 3), OperationPlan("start", 0, False, ""))}
APPLY = {"post_step": (OperationPlan("finish", 0, True, ""), *_compute(4, 5))}


def plan(kind: str = "mix", topology: Any = None, most: int = 0) -> Plan:
    """`kind` is "mix", or "mean" or "sum", which are all-reduced."""
    codec = by_hand.EXACT if kind == "mix" else None
    exchange = by_hand.exchange(kind, codec, topology=topology)
    control = (
        ControlPlan("apply", -1, BLOCK, delay=-1, max_staleness=most), ControlPlan("start", -1, BLOCK, delay=-1)
    )  # fmt: skip
    paths = (
        PathPlan((False, False), (), (), {}, True),
        PathPlan((False, True), (), (), START, True),
        PathPlan((True, False), (), (), APPLY, True),
    )
    program = ProgramPlan(
        (),
        control,
        (TransferPlan(exchange, "buffer", "buffer", BLOCK, 1, asynchronous=True, after=BLOCK),),
        (SavedValuePlan("tensor", 1, BLOCK),),
        FUSED_KERNELS,
        (),
        paths,
        async_applies=(PathPlan((True, False), (), (), APPLY, False),),
    )
    made: Manifest = by_hand.manifest(by_hand.body(of=program, replication="local"))
    return Plan(made, by_hand.library())
