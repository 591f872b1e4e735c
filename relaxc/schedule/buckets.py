"""Buckets: the parameters that are exchanged together.

A plan that was compiled for a model and a network has optimized buckets (planner/search/bucket_fit.py). Otherwise
buckets are made by size, as in DDP: parameters are taken in reverse registration order, which is about the order in
which their gradients are ready, and a bucket is closed when it is full. The first bucket is small, so that the exchange
starts early.

All parameters of a bucket have the same body, dtype and group. A group is any key by which the caller keeps parameters
apart.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from relaxc.kinds import ControlKind, Shape
from relaxc.manifest import BucketPlan, Manifest, ProgramPlan
from relaxc.protocol.parameters import ITEM_BYTES, Parameter
from relaxc.protocol.random_numbers import stagger_offset
from relaxc.protocol.scalar_expressions import evaluate


@dataclass(frozen=True, slots=True)
class Bucket:
    body: int
    dtype: str
    parameters: tuple[int, ...]
    """The numbers of the parameters, in the order in which they are expected to be ready."""
    group: Hashable = None


_Key = tuple[int, str, Hashable]
"""Body, dtype and group."""


def optimized_buckets(
    plans: Sequence[BucketPlan], parameters: Sequence[Parameter], bodies: Sequence[int], groups: Sequence[Hashable]
) -> tuple[tuple[Bucket, ...], list[int]]:
    """The optimized buckets of a plan, and the positions of the parameters that are in none of them.

    Parameters that have been frozen since are left out. A bucket with parameters of several groups is divided.
    """
    keys = {p.name: (b, p.dtype, g) for p, b, g in zip(parameters, bodies, groups, strict=True)}
    remaining = {p.name: p for p in parameters}
    buckets: list[Bucket] = []
    for plan in plans:
        by_key: dict[_Key, list[Parameter]] = {}
        for name in plan.parameters:
            if name in remaining and keys[name][0] == plan.body:
                by_key.setdefault(keys[name], []).append(remaining.pop(name))
        buckets += [_bucket(key, members) for key, members in by_key.items()]
    return tuple(buckets), [position for position, p in enumerate(parameters) if p.name in remaining]


def buckets_by_size(
    parameters: Sequence[Parameter], bodies: Sequence[int], first_bytes: int, limit_bytes: Sequence[int],
    groups: Sequence[Hashable] | None = None,
) -> tuple[Bucket, ...]:  # fmt: skip
    """Divide parameters into buckets by their size.

    `bodies` and `groups` have an entry for each parameter. `first_bytes` is the limit of the first bucket and
    `limit_bytes` the limit of all others, by body. The parameter that reaches the limit is the last one of its bucket.
    Sharded parameters count as a whole: as many of them are ready at the same time as without shards.
    """
    groups = groups if groups is not None else [None] * len(parameters)
    open_: dict[_Key, list[Parameter]] = {}
    sizes: dict[_Key, int] = {}
    closed: list[tuple[int, Bucket]] = []
    first = True
    for position, (parameter, body, group) in enumerate(
        zip(reversed(parameters), reversed(bodies), reversed(groups), strict=True)
    ):
        key = (body, parameter.dtype, group)
        members = open_.setdefault(key, [])
        limit = first_bytes if first else limit_bytes[body]
        members.append(parameter)
        sizes[key] = sizes.get(key, 0) + parameter.full_elements * ITEM_BYTES[parameter.dtype]
        if sizes[key] >= limit:
            closed.append((position, _bucket(key, open_.pop(key))))
            del sizes[key]
            first = False
    closed += [(len(parameters), _bucket(key, members)) for key, members in open_.items()]
    return tuple(bucket for _, bucket in closed)


def _bucket(key: _Key, members: Sequence[Parameter]) -> Bucket:
    body, dtype, group = key
    return Bucket(body, dtype, tuple(p.number for p in members), group)


def make_buckets(
    manifest: Manifest, programs: Sequence[ProgramPlan | None], plans: Sequence[BucketPlan],
    parameters: Sequence[Parameter], bodies: Sequence[int], groups: Sequence[Hashable] | None = None,
) -> tuple[Bucket, ...]:  # fmt: skip
    """Divide the parameters whose body has an entry in `programs` into the optimized buckets `plans`, or else by size.

    `bodies` and `groups` have an entry for each parameter of the model.
    """
    limits = [manifest.coded_bucket_bytes if p and _has_codec(p) else manifest.bucket_bytes for p in programs]
    members = [p for p in parameters if programs[bodies[p.number]]]
    member_bodies = [bodies[p.number] for p in members]
    member_groups = [None if groups is None else groups[p.number] for p in members]
    optimized, rest = optimized_buckets(plans, members, member_bodies, member_groups)
    by_size = buckets_by_size(
        [members[n] for n in rest], [member_bodies[n] for n in rest], manifest.first_bucket_bytes, limits,
        [member_groups[n] for n in rest],
    )  # fmt: skip
    return (*optimized, *by_size)


def _has_codec(program: ProgramPlan) -> bool:
    return any(transfer.exchange.codec for transfer in program.transfers)


StaggerOffsets = tuple[tuple[int, int], ...]
"""The number of each staggered block, and its offset in iterations."""


def stagger_offsets(program: ProgramPlan | None, before: int, total: int, workers: int) -> StaggerOffsets:
    """The offsets of a parameter in all blocks `every staggered(period)` of its program.

    `before` of the model's `total` elements belong to the parameters before it.
    """
    if program is None:
        return ()
    scalars = {"t": 0.0, "workers": float(workers)}
    for state in program.states:
        if state.shape == Shape.HOST_SCALAR:
            scalars[state.name] = evaluate(state.initial, scalars)
    staggered = [c for c in program.control if c.kind == ControlKind.EVERY and c.how == "staggered"]
    return tuple((c.block, stagger_offset(before, total, evaluate(c.value, scalars))) for c in staggered)
