"""Detects a sum of local parts over all ranks, which counts each part once for each replica.

A *local part* is the result of `DTensor.to_local()`, and a *term* is the tensor that one rank passes to `all_reduce`.
The script may pass the parts through any code, so relaxc can't follow them. It compares the terms instead: terms that
come from the parts are equal on the ranks that have the same shard, whereas a loss differs between these ranks.
An accuracy or a loss in bf16 can be equal by chance. So the terms must follow `to_local`, or recur in several steps.
"""

from __future__ import annotations

from collections import Counter
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from relaxc.choice.replicas import Replicas
from relaxc.ddp.cut import sums
from relaxc.ddp.cut.meshes import OWN_MESH, Cut, ranks_of
from relaxc.errors import ModelError
from relaxc.log import advise
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.parameters import attached_workers

CHECKED_STEPS, CHECKED_SUMS = 4, 256
"""The checks end at this step, or after this many sums over a group. Each check is a call over the slow link."""
SUSPECT_STEPS = 3
"""A sum is refused if its terms seem to come from the shards in this many steps in a row, each with new values."""
SUM_OVER_SHARDS = "sum over the last dimension of `parameter.device_mesh`, or use `full_tensor()` or `clip_grad_norm_`"


class LocalParts:
    """Watches the script's calls of `to_local` and `all_reduce` for one cut mesh."""

    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        self._groups = {ranks_of(cut.flat), frozenset(dist.get_process_group_ranks(cut.peers))}
        """The ranks of the groups whose sums are checked. All these ranks have the mesh, so they check together."""
        self._sums = Counter[frozenset[int]]()
        self._steps = Counter[int]()
        """The steps of each optimizer, by its id."""
        self._calls = Counter[str]()
        """The sums of each line of the script since the last step."""
        self._suspects: dict[int, set[tuple[int, ...]]] = {}
        """Maps the key of a sum to the checksums of its terms, as long as they seem to come from the shards."""
        self._has_warned = False
        self._has_read = self._has_read_own_gradients = False
        """Whether the script has called `to_local` since its last sum, and whether `_has_own_gradients` held then."""

    def add_mesh(self, mesh: Any) -> None:
        """Also check the sums over the mesh of a parameter, which may include the ranks of tensor parallelism."""
        self._groups.add(ranks_of(mesh))

    def start_checks(self) -> None:
        for record in (self._sums, self._steps, self._calls, self._suspects):
            record.clear()
        self._has_read = self._has_read_own_gradients = False
        if self._check_sum not in sums.checks:
            sums.checks.append(self._check_sum)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._calls.clear()
        self._steps[id(optimizer)] += 1
        if self._steps[id(optimizer)] == CHECKED_STEPS and self._check_sum in sums.checks:
            sums.checks.remove(self._check_sum)

    def note_read(self, caller: FrameType) -> None:
        """Note that the script has taken its part of a sharded tensor, and warn of the first such call."""
        self._has_read, self._has_read_own_gradients = True, _has_own_gradients()
        if not self._has_warned and dist.get_rank() == 0:
            advise(
                f"{_place(caller)} takes a rank's part of a tensor. With --shards, {self._cut.mesh.size(0)} ranks "
                f"have each part, so the parts of all ranks don't add up to the tensor. To combine parts, "
                f"{SUM_OVER_SHARDS}"
            )
        self._has_warned = True

    def _check_sum(self, term: torch.Tensor, group: dist.ProcessGroup, caller: FrameType) -> None:
        """Raise ModelError (RX0496) if the terms of an all-reduce come from the ranks' shards. Collective."""
        reads = [self._has_read, self._has_read_own_gradients and _has_own_gradients()]
        self._has_read = self._has_read_own_gradients = False
        ranks = frozenset(dist.get_process_group_ranks(group))
        self._sums[ranks] += 1
        if ranks not in self._groups or self._sums[ranks] > CHECKED_SUMS:
            return
        self._calls[place := _place(caller)] += 1
        own = [hash((place, self._calls[place])), self._cut.shard, *_describe(term), *reads]
        if self._is_certain(Terms(*Replicas(group, term.device).gather(own))):
            raise ModelError(
                "RX0496",
                f"{place} sums a value of the local shards over {len(ranks)} ranks. --shards has made "
                f"{self._cut.mesh.size(0)} replicas, so the sum would count each shard that many times",
                f"{SUM_OVER_SHARDS}. Otherwise leave out --shards, or {OWN_MESH}",
            )

    def _is_certain(self, terms: Terms) -> bool:
        """Return whether the terms come from local parts, and are unlikely to be equal by chance."""
        key = terms.keys[0]  # The ranks may call from different lines, but must all decide alike.
        if not _seem_to_come_from_shards(terms):
            self._suspects.pop(key, None)
            return False
        self._suspects.setdefault(key, set()).add(terms.checksums)
        return (all(terms.has_read) and any(terms.is_precise)) or len(self._suspects[key]) == SUSPECT_STEPS


class Terms(NamedTuple):
    """Describes the terms of one sum. Each field has a value for each rank."""

    keys: tuple[int, ...]
    """A number for the line of the script, and for the count of its sums in this step."""
    shards: tuple[int, ...]
    checksums: tuple[int, ...]
    has_fraction: tuple[int, ...]
    is_precise: tuple[int, ...]
    """Whether the term has more digits than bf16."""
    has_read: tuple[int, ...]
    has_read_own_gradients: tuple[int, ...]


def _describe(term: torch.Tensor) -> list[int]:
    """Return this rank's values for `checksums`, `has_fraction` and `is_precise` of `Terms`."""
    finite = term.nan_to_num(0, 0, 0)
    return [int(checksum([finite])), bool(finite.frac().any()), bool((finite != finite.bfloat16()).any())]


def _seem_to_come_from_shards(terms: Terms) -> bool:
    if not any(terms.has_fraction):  # Counts and flags are often equal.
        return False
    if all(terms.has_read_own_gradients):  # Such gradients differ between the replicas, so the checksums can't tell.
        return True
    shards = len(set(terms.shards))
    if len(set(zip(terms.shards, terms.checksums, strict=True))) > shards:  # The replicas of a shard differ.
        return False
    # A constant is equal on all ranks. With only one shard, it looks like a value of this shard.
    return len(set(terms.checksums)) > 1 if shards > 1 else all(terms.has_read)


def _has_own_gradients() -> bool:
    """Whether `.grad` is this replica's own: a plan with local steps is between a backward pass and its step."""
    runners = [worker.runner for worker in attached_workers()]
    return any(each.passes.awaits_step and not each.scheduled.manifest.keeps_replicas_equal for each in runners)


def _place(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
