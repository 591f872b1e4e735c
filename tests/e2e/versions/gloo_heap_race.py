"""Reproduces a heap corruption of PyTorch 2.13, without relaxc: gloo_heap_race.py SECONDS [short_name | one_thread]

A Gloo group has two threads. After a collective call, each stores the call's name in one shared std::string, without
a lock (`lastCompletedWorkName` in `ProcessGroupGloo::runLoop`). A name of up to 15 characters needs no heap. But the
all-gather of `DTensor.full_tensor()` is named ALLGATHER_COALESCED, so both threads can free the same memory.

It usually crashes within a minute, but only by chance, so no test runs it. `short_name` and `one_thread` are the
controls, and don't crash. One rank is enough, since the race is within a process.
"""

import sys
import time

import torch
import torch.distributed as dist

CONCURRENT_CALLS = 200
"""How many calls are under way. `full_tensor()` waits for each call, which makes the race far rarer."""

seconds, control = float(sys.argv[1]), sys.argv[2:]
options = dist.ProcessGroupGloo._Options()
options._devices = [dist.ProcessGroupGloo.create_device(interface="lo")]
options._threads = 1 if "one_thread" in control else 2  # 2 is torch's default
store = dist.HashStore()
group = dist.ProcessGroup(store, 0, 1)
gloo = dist.ProcessGroupGloo(store, 0, 1, options)
group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)

part, outputs = torch.ones(1), [torch.empty(1) for _ in range(CONCURRENT_CALLS)]
calls, end = 0, time.monotonic() + seconds
while time.monotonic() < end:
    if "short_name" in control:
        works = [group.allgather([[output]], [part]) for output in outputs]
    else:
        works = [group.allgather_into_tensor_coalesced([output], [part]) for output in outputs]
    for work in works:
        work.wait()
    calls += CONCURRENT_CALLS
print(f"no crash in {calls} calls")
