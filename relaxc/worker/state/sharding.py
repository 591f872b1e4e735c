"""Converts between the flat local tensors of a `State` and the DTensors of a sharded model."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
lazy from torch.distributed.tensor import DTensor, Replicate, Shard

from relaxc.base.torch_compat.sharded_parameter import as_dtensor, is_sharded, local_shard, shard_position
from relaxc.build import native
from relaxc.errors import ExchangeError
from relaxc.model.parameters import flat_view
from relaxc.plan.parameters import Parameter
from relaxc.worker.state.tensor_entries import Key

KINDS_OF_BLOCKS = frozenset({"owner", "codec", "scales"})
"""The kinds of keys whose values depend on the blocks or rows of a shard, and lack the shape of a parameter."""
SHARD = "shard/"
PART = "part of a DTensor"


class DTensorConverter:
    """Converts the state of a plan between the flat values of this rank and DTensors.

    A value with the shape of a parameter becomes a DTensor. `KINDS_OF_BLOCKS`, factors and norms stay flat. Only
    the same number of shards can load the state. For example, shard 1 of 2 of worker 0 saves:

        residual/grad/bias/rank0           a DTensor
        owner/grad/bias/rank0/shard1.2     a flat tensor, which only shard 1 of 2 loads
        shard/1                            names the shard, since a file of `torch.save` has only the local values
    """

    def __init__(
        self,
        parameters: Sequence[Parameter],
        sources: Sequence[native.GradientSource],
        scalars: frozenset[str],
        of_shard: frozenset[str],
    ) -> None:
        """`scalars` has the keys, without the rank, of values that are one number for a parameter. `of_shard` has the
        keys of the factors and scalars that each shard computes from its own elements."""
        pairs = zip(parameters, sources, strict=True)
        self._sources = {p.name: source for p, source in pairs if is_sharded(source.parameter)}
        self._scalars, self._of_shard = scalars, of_shard
        parts = [shard_position(source.parameter)[0] for source in self._sources.values()]
        self._shard = {f"{SHARD}{max(parts)}": 1} if parts else {}

    def to_distributed(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return `state` with DTensors in place of the flat values of sharded parameters."""
        return dict(self._convert(Key.parse(key), value) for key, value in state.items()) | self._shard

    def _convert(self, key: Key, value: Any) -> tuple[str, Any]:
        source = self._source_of(key)
        if source is None or not isinstance(value, torch.Tensor):
            return str(key), value
        if key.kind in KINDS_OF_BLOCKS or key.stem in self._of_shard:
            return str(key._replace(part=shard_position(source.parameter))), value
        if key.stem in self._scalars:
            return str(key), value
        part = value.as_strided(source.local.shape, source.local.stride()).contiguous()
        return str(key), as_dtensor(part, source.parameter)

    def to_local(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the flat values of this rank. Raises ExchangeError (RX0606) if `state` is from other shards."""
        shards = {key for key in state if key.startswith(SHARD)}
        if shards != set(self._shard):
            raise _other_shards()
        local = {}
        for key, value in ((Key.parse(text), value) for text, value in state.items() if text not in shards):
            source = self._source_of(key)
            if key.part is not None and (source is None or key.part != shard_position(source.parameter)):
                raise _other_shards()
            local[str(key._replace(part=None))] = _flat(value, source)
        return local

    def _source_of(self, key: Key) -> native.GradientSource | None:
        """Return the parameter that a worker's value belongs to, if it is sharded."""
        return None if key.rank is None else self._sources.get(key.parameter)


def _flat(value: Any, source: native.GradientSource | None) -> Any:
    """Return this rank's part of a saved value, in the memory order of the weights."""
    if not is_sharded(value):
        return value.flatten() if isinstance(value, torch.Tensor) else value
    part = local_shard(value)
    if source is None or part.shape != source.local.shape:
        raise _other_shards()
    flat = torch.empty_strided(part.shape, source.local.stride(), dtype=part.dtype, device=part.device).copy_(part)
    return flat_view(flat)


def _other_shards() -> ExchangeError:
    return ExchangeError(
        "RX0606",
        "the state has the values of other shards than this rank's",
        "pass only the states of ranks with this shard. With another number of shards, load only the model and the "
        "optimizer",
    )


def unwrap(value: Any) -> Any:
    """Replace a DTensor by a dictionary with this rank's part. The DTensor itself refers to this replica's groups."""
    if not is_sharded(value):
        return value
    dimensions = [getattr(placement, "dim", None) for placement in value.placements]
    return {PART: local_shard(value), "dimensions": dimensions, "shape": tuple(value.shape), "stride": value.stride()}


def is_unwrapped(value: Any) -> bool:
    return isinstance(value, Mapping) and PART in value


def wrap(parameter: Any, value: Any) -> Any:
    """Undo `unwrap` for a state of `parameter`, with the mesh of this replica."""
    if not is_unwrapped(value):
        return value
    placements = [Replicate() if dimension is None else Shard(dimension) for dimension in value["dimensions"]]
    if value["dimensions"] == unwrap(parameter)["dimensions"]:
        placements = parameter.placements  # They also say how FSDP and tensor parallelism interleave their shards.
    return DTensor.from_local(
        value[PART].to(parameter.device), parameter.device_mesh, placements, shape=torch.Size(value["shape"]),
        stride=tuple(value["stride"]),
    )  # fmt: skip
