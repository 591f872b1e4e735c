"""Detects a sum of local parts over all ranks, which counts each part once for each replica.

A *local part* is the result of `DTensor.to_local()`, and a *term* is the tensor that one rank passes to `all_reduce`.
The script may pass the parts through any code, so relaxc can't follow them. It compares the terms instead: terms that
come from the parts are equal on the ranks that have the same shard, whereas a loss differs between these ranks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from relaxc.choice.equalize import Replicas
from relaxc.ddp.cut import sums
from relaxc.ddp.cut.meshes import OWN_MESH, Cut, ranks_of
from relaxc.errors import ModelError
from relaxc.log import advise
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.parameters import attached_workers

CHECKED_STEPS, CHECKED_SUMS = 4, 256
"""The checks end at this step, or after this many sums over a group. Each check is a call over the slow link."""
SUM_OVER_SHARDS = "sum over the last dimension of `parameter.device_mesh`, or use `full_tensor()` or `clip_grad_norm_`"


class LocalParts:
    """Watches the script's calls of `to_local` and `all_reduce` for one cut mesh."""

    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        self._groups = {ranks_of(cut.flat), frozenset(dist.get_process_group_ranks(cut.peers))}
        """The ranks of the groups whose sums are checked. All these ranks have the mesh, so they check together."""
        self._sums = Counter[frozenset[int]]()
        self._has_warned = False
        self._has_read = self._has_read_own_gradients = False
        """Whether the script has called `to_local` since its last sum, and whether `_has_own_gradients` held then."""

    def add_mesh(self, mesh: Any) -> None:
        """Also check the sums over the mesh of a parameter, which may include the ranks of tensor parallelism."""
        self._groups.add(ranks_of(mesh))

    def start_checks(self) -> None:
        self._sums.clear()
        self._has_read = self._has_read_own_gradients = False
        if self._check_sum not in sums.checks:
            sums.checks.append(self._check_sum)

    def stop_checks(self) -> None:
        if self._check_sum in sums.checks:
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
        own = [self._cut.shard, int(checksum([term])), bool(term.frac().nan_to_num().any()), *reads]
        if _comes_from_shards(*Replicas(group, term.device).gather(own)):
            raise ModelError(
                "RX0496",
                f"{_place(caller)} sums a value of the local shards over {len(ranks)} ranks. --shards has made "
                f"{self._cut.mesh.size(0)} replicas, so the sum would count each shard that many times",
                f"{SUM_OVER_SHARDS}. Otherwise leave out --shards, or {OWN_MESH}",
            )


def _comes_from_shards(
    shards: Sequence[int],
    checksums: Sequence[int],
    has_fraction: Sequence[int],
    has_read: Sequence[int],
    has_read_own_gradients: Sequence[int],
) -> bool:
    """Return whether the terms of a sum were computed from local parts. Each argument has a value for each rank."""
    if not any(has_fraction):  # Counts and flags may be equal by chance.
        return False
    if all(has_read_own_gradients):  # Such gradients differ between the replicas, so the checksums can't tell.
        return True
    if len(set(zip(shards, checksums, strict=True))) > len(set(shards)):  # The replicas of a shard differ.
        return False
    # A constant is equal on all ranks. With only one shard, it looks like a value of this shard.
    return len(set(checksums)) > 1 if len(set(shards)) > 1 else all(has_read)


def _has_own_gradients() -> bool:
    """Whether `.grad` is this replica's own: a plan with local steps is between a backward pass and its step."""
    runners = [worker.runner for worker in attached_workers()]
    return any(each.passes.awaits_step and not each.scheduled.manifest.keeps_replicas_equal for each in runners)


def _place(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
