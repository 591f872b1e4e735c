"""Buckets: the parameters that are exchanged together.

Buckets are filled in the order of the model's trace: gradients as they become ready, and weights as the next forward
pass reads them. Without a trace the order is the reverse order of registration, as in DDP. A bucket is closed when it
is full. The first bucket is small, so that the exchange starts early.

All parameters of a bucket have the same body, dtype and group. A group is any key by which the caller keeps parameters
apart.
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from relaxc.plan.enums import ControlKind, Shape, Stage
from relaxc.plan.manifest import Manifest, ProgramPlan
from relaxc.plan.parameters import ITEM_BYTES, Parameter
from relaxc.plan.random_numbers import stagger_offset
from relaxc.plan.scalar_expressions import evaluate
from relaxc.plan.schedule.routes import full_bytes, is_gathered

BUCKETS_IN_A_MODEL = 16
"""Encoded buckets grow until the model has about this number of them. Each bucket costs a GPU three launches and two
waits. Fewer buckets would need more memory, and would overlap less."""
GROWTH_WITH_THE_MODEL = 16
"""The largest factor by which the size of the model enlarges buckets."""
OWNERS_WITHOUT_GROWTH = 8
"""Encoded buckets grow if owners times shards exceeds this number, so that messages keep their size. For example, 16
owners with 2 shards each get buckets of 4 times the size."""


@dataclass(frozen=True, slots=True)
class Bucket:
    body: int
    dtype: str
    parameters: tuple[int, ...]
    """The indices of the parameters, in the order in which they are expected to be ready."""
    group: Hashable = None


_Key = tuple[int, str, Hashable]
"""Body, dtype and group."""


def buckets_by_size(
    parameters: Sequence[Parameter],
    bodies: Sequence[int],
    first_bytes: int,
    limit_bytes: Sequence[int],
    groups: Sequence[Hashable] | None = None,
) -> tuple[Bucket, ...]:
    """Divide parameters into buckets by their size.

    `bodies` and `groups` have an entry for each parameter. `first_bytes` is the limit of the first bucket and
    `limit_bytes` the limit of all others, by body. The parameter that reaches the limit is the last one of its bucket.
    A sharded parameter counts with its whole size, so that the buckets have the same members as without shards.
    """
    groups = groups if groups is not None else [None] * len(parameters)
    open_: dict[_Key, list[Parameter]] = {}
    sizes: dict[_Key, int] = {}
    closed: list[Bucket] = []
    for parameter, body, group in zip(reversed(parameters), reversed(bodies), reversed(groups), strict=True):
        key = (body, parameter.dtype, group)
        open_.setdefault(key, []).append(parameter)
        sizes[key] = sizes.get(key, 0) + parameter.full_elements * ITEM_BYTES[parameter.dtype]
        if sizes[key] >= (limit_bytes[body] if closed else first_bytes):
            closed.append(_bucket(key, open_.pop(key)))
            del sizes[key]
    return (*closed, *(_bucket(key, members) for key, members in open_.items()))


def _bucket(key: _Key, members: Sequence[Parameter]) -> Bucket:
    body, dtype, group = key
    return Bucket(body, dtype, tuple(p.index for p in members), group)


def with_grown_buckets(manifest: Manifest, parameters: Sequence[Parameter], workers: int) -> Manifest:
    """Return the manifest with the sizes of encoded buckets and of pieces for this model and these workers."""
    encoded = [exchange for exchange in manifest.exchanges if exchange.codec]
    owners = 1 if all(map(is_gathered, encoded)) else workers
    shards = round(full_bytes(parameters) / max(sum(p.bytes for p in parameters), 1))
    growth = max(
        min(full_bytes(parameters) / (BUCKETS_IN_A_MODEL * manifest.compressed_bucket_bytes), GROWTH_WITH_THE_MODEL),
        owners * shards / OWNERS_WITHOUT_GROWTH,
    )
    if growth <= 1 or not encoded:
        return manifest
    bucket = int(growth * manifest.compressed_bucket_bytes)
    piece = int(growth * manifest.piece_bytes)
    return replace(manifest, compressed_bucket_bytes=bucket, piece_bytes=piece)


def make_buckets(
    manifest: Manifest,
    programs: Sequence[ProgramPlan | None],
    parameters: Sequence[Parameter],
    bodies: Sequence[int],
    groups: Sequence[Hashable],
) -> tuple[Bucket, ...]:
    """Divide the parameters whose body has an entry in `programs` into buckets, in the order in which they are sent.

    `bodies` and `groups` have an entry for each parameter of the model.
    """
    limits = [manifest.compressed_bucket_bytes if p and _has_codec(p) else manifest.bucket_bytes for p in programs]
    first_bytes, trace = manifest.first_bucket_bytes, manifest.trace

    def divide(members: Sequence[Parameter]) -> tuple[Bucket, ...]:
        keys = [groups[p.index] for p in members]
        return buckets_by_size(members, [bodies[p.index] for p in members], first_bytes, limits, keys)

    def in_order(members: Sequence[Parameter], time: Callable[[str], float], due: int) -> list[Bucket]:
        """Fill buckets in the order of `time`, and sort them by their first (`due` is 0) or last member (-1)."""
        buckets = divide(sorted(members, key=lambda p: time(p.name), reverse=True))
        return sorted(buckets, key=lambda bucket: time(parameters[bucket.parameters[due]].name))

    members = [p for p in parameters if programs[bodies[p.index]]]
    if trace is None or trace.failure:
        return divide(members)
    # An observed order is that of the backward pass, and doesn't say when the forward pass needs a weight.
    in_backward = [trace.is_observed or (p is not None and _sends_in_backward(p)) for p in programs]
    return (
        *in_order([p for p in members if in_backward[bodies[p.index]]], trace.ready, -1),
        *in_order([p for p in members if not in_backward[bodies[p.index]]], trace.needed, 0),
    )


def _sends_in_backward(program: ProgramPlan) -> bool:
    """Whether a program overlaps with the backward pass, and none of its other paths exchanges after the step."""
    overlaps = any(path.overlaps for path in program.paths) or any(t.is_gradient_exchange for t in program.transfers)
    return overlaps and all(path.overlaps or not path.stage(Stage.END_OF_STEP) for path in program.paths)


def _has_codec(program: ProgramPlan) -> bool:
    return any(transfer.exchange.codec for transfer in program.transfers)


StaggerOffsets = tuple[tuple[int, int], ...]
"""The index of each staggered block, and its offset in iterations."""


def stagger_offsets(program: ProgramPlan | None, before: int, total: int, workers: int) -> StaggerOffsets:
    """The offsets of a parameter in all blocks `every staggered(period)` of its program.

    `before` of the model's `total` elements belong to the parameters before it.
    """
    if program is None:
        return ()
    scalars = {"t": 0.0, "workers": float(workers)}
    for state in program.states:
        if state.shape == Shape.CPU_SCALAR:
            scalars[state.name] = evaluate(state.initial, scalars)
    staggered = [c for c in program.control if c.kind == ControlKind.EVERY and c.how == "staggered"]
    return tuple((c.block, stagger_offset(before, total, evaluate(c.value, scalars))) for c in staggered)
