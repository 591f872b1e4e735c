"""A membership whose views a test decides, so that it can choose when each worker fails or joins."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore

from relaxc.runtime.comm.process_groups import Rendezvous
from relaxc.runtime.membership.replica import Replica

LIMIT = timedelta(seconds=60)


class Views:
    """The test's side: it holds the store, and forms each view."""

    def __init__(self) -> None:
        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.number = 0

    @property
    def port(self) -> int:
        return int(self._store.port)

    def form(self, *names: str) -> None:
        """End the current view, and form the next one of these workers, in the order of their ranks."""
        self.number += 1
        self._store.set(f"view/{self.number}", json.dumps(names))
        self._store.set("number", str(self.number))


class ScriptedMembership:
    """The worker's side: the part of relaxc.Membership that the runtime uses."""

    detector, backend, replica = None, "gloo", Replica()

    def __init__(self, port: int, name: str) -> None:
        self.store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False, timeout=LIMIT)
        self._name, self._members, self.number = name, [name], 0
        self.min_workers, self.iteration, self.timeout = 1, 0, LIMIT
        self.change_requested, self.left_out_count = False, 0
        threading.Thread(target=self._watch, args=(self.store.clone(),), daemon=True).start()

    def _watch(self, store: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the test has ended
            while True:
                if self.number and self._newest(store) > self.number:
                    self.change_requested = True
                time.sleep(0.02)

    @staticmethod
    def _newest(store: Any) -> int:
        return int(store.get("number")) if store.check(["number"]) else 0

    @property
    def rank(self) -> int:
        return self._members.index(self._name)

    @property
    def workers(self) -> int:
        return len(self._members)

    def change(self, _iteration: int | None = None) -> None:
        if dist.is_initialized():
            dist.destroy_process_group()
        while True:
            newest = self._newest(self.store)
            if newest > self.number:
                self._members = json.loads(self.store.get(f"view/{newest}"))
                if self._name in self._members:
                    break
            time.sleep(0.01)
        self.number, self.change_requested = newest, False
        store = PrefixStore(f"of_view/{newest}", self.store)
        self.rendezvous = Rendezvous(PrefixStore("plan", store), self.rank, self.workers)
        dist.init_process_group("gloo", store=store, rank=self.rank, world_size=self.workers, timeout=LIMIT)

    @property
    def view(self) -> SimpleNamespace:
        return SimpleNamespace(number=self.number, members=tuple(self._members))

    def set_abort_callback(self, _abort: object) -> None: ...

    def lost_and_waiting_ranks(self) -> tuple[set[int], set[int]]:
        return set(), set(range(self.workers) if self.change_requested else ())

    def close(self) -> None:
        if dist.is_initialized():
            dist.destroy_process_group()
