"""A membership for tests in which the view changes and no worker is lost."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import torch.distributed as dist

from relaxc.runtime.comm.process_groups import rendezvous_of
from relaxc.runtime.membership.replica import Replica


class SameMembers:
    """A membership whose every view has the workers of the default process group."""

    detector, backend, replica = None, "gloo", Replica()

    def __init__(self, workers: int) -> None:
        self.min_workers, self.iteration, self.change_requested = workers, 0, False
        self.rank, self.workers, self.left_out_count = dist.get_rank(), workers, 0
        self.store = dist.distributed_c10d._get_default_store()
        self.changes, self.timeout = 0, timedelta(seconds=30)
        self.number = self.store.add(f"memberships/{dist.get_rank()}", 1)

    @property
    def view(self) -> SimpleNamespace:
        return SimpleNamespace(number=1000 * self.number + self.changes, members=())

    def change(self, _iteration: int | None = None) -> None:
        self.changes, self.change_requested = self.changes + 1, False
        self.rendezvous = rendezvous_of(None)

    def set_abort_callback(self, _abort: object) -> None: ...

    def lost_and_waiting_ranks(self) -> tuple[set[int], set[int]]:
        return set(), set()

    def close(self) -> None: ...
