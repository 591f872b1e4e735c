"""Gives each Gloo group of torch.distributed one thread instead of two. Import it before `init_process_group`.

With two threads, `DTensor.full_tensor()` of PyTorch 2.13 can corrupt the heap: see tests/e2e/versions/gloo_heap_race.py.
"""

import os
from datetime import timedelta

import torch
from torch.distributed import ProcessGroupGloo, Store, distributed_c10d


class GlooWithOneThread(ProcessGroupGloo):
    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta) -> None:
        interface = os.environ.get("GLOO_SOCKET_IFNAME")
        options = self._Options()
        options._devices = [self.create_device(interface=interface) if interface else self.create_default_device()]
        options._threads, options._timeout = 1, timeout
        super().__init__(store, rank, size, options)


if torch.__version__.startswith("2.13."):  # Other versions pass other arguments, and the race was found only in 2.13.
    distributed_c10d.ProcessGroupGloo = GlooWithOneThread
