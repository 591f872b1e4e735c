"""What tests and benchmarks need on a GPU, or on the mock GPU (tests/gpu/README.md)."""

import ctypes
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path
from typing import IO

import pytest
import torch
import torch.distributed as dist

IS_MOCK = os.environ.get("TEST_GPU") == "mock"
HAS_MOCK_NCCL = IS_MOCK and os.environ["TEST_NCCL"] == "mock"
only_mock_gpu = pytest.mark.skipif(not IS_MOCK, reason="uses the counters, settings or reports of the mock GPU")
_PROCESS = ctypes.CDLL(None)

FAMILIES = {
    "exact": "relax gradients",
    "compressed": "relax gradients { compress = 8bit }",
    "delayed": "relax gradients { compress = 8bit, delay = 1, compensate = none }",
    "local": "relax weights { every = 2 }",
    "diloco": "relax updates { every = 2, delay = 1 }",
    "gossip": "relax weights { topology = random_pairs }",
    "asynchronous": "swarm",
}
"""One spec of each family. Tests that share specs also share the time for compiling their kernels."""


MOST_RANKS = 4
"""With fewer GPUs than this, the ranks of a test may share one."""


def needs_devices(count: int) -> None:
    """Skip the test if the machine has fewer GPUs. Only a test whose ranks don't call `use_device` needs this."""
    if torch.cuda.device_count() < count:
        pytest.skip(f"needs {count} GPUs")


def shares_devices() -> bool:
    return torch.cuda.device_count() < MOST_RANKS


def use_device(rank: int) -> torch.device:
    """Make the rank's GPU the current one, and return it. Ranks share GPUs if there are too few."""
    if shares_devices():  # NCCL allows that if the ranks seem to be on different hosts. It then uses TCP.
        os.environ.update(NCCL_HOSTID=f"process{os.getpid()}", NCCL_NET="Socket", NCCL_MNNVL_ENABLE="0")
    device = torch.device("cuda", rank % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def use_nccl(backend: str = "nccl", address: str = "127.0.0.1") -> torch.device:
    """Replace the Gloo group of a pool's worker by a group with this backend, and return the worker's GPU. Collective.

    `address` is the address of rank 0.
    """
    rank, workers = dist.get_rank(), dist.get_world_size()
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False) if rank == 0 else None
    port = [store and store.port]
    dist.broadcast_object_list(port)
    dist.barrier()
    dist.destroy_process_group()
    device = use_device(rank)
    dist.init_process_group(backend, store=store or dist.TCPStore(address, port[0]), rank=rank, world_size=workers)
    return device


@contextmanager
def through_sockets(host: str, interface: str = "lo") -> Iterator[None]:
    """Let NCCL use TCP to reach the ranks of other hosts, and check in its log that it has done so in this block.

    NCCL reads its variables once, so this process must not have used NCCL outside of such a block (see `socket_pool`).
    """
    log = _log_of_nccl()
    host += f"-{os.getpid()}" if shares_devices() else ""
    os.environ.update(NCCL_HOSTID=host, NCCL_NET="Socket", NCCL_MNNVL_ENABLE="0", NCCL_SOCKET_IFNAME=f"={interface}")
    os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_FILE=f"/proc/self/fd/{log.fileno()}")
    log.read()
    yield
    assert HAS_MOCK_NCCL or "via NET/Socket" in log.read(), "NCCL has connected no peer through a socket"


@cache
def _log_of_nccl() -> IO[str]:
    return tempfile.TemporaryFile("r")


class Callbacks:
    """The callbacks of a `native.Engine` that a test drives directly."""

    slice = 0.1

    def on_wait(self, *_what: object) -> None:
        pass

    def on_failure(self, *what: object) -> None:
        raise RuntimeError(what)


@dataclass
class Counts:
    """What one process has asked of the mock GPU.

    `launches` counts relaxc's kernels, and `operators` torch's. `longest_warp` is the largest number of instructions that
    a warp ran for one thread block. The last three count communicators.
    """

    launches: int = 0
    operators: int = 0
    longest_warp: int = 0
    copies_to_host: int = 0
    copies_to_device: int = 0
    copies_on_device: int = 0
    bytes_to_host: int = 0
    bytes_to_device: int = 0
    bytes_on_device: int = 0
    host_waits: int = 0
    stream_waits: int = 0
    nccl_launches: int = 0
    nccl_bytes_sent: int = 0
    nccl_created: int = 0
    nccl_destroyed: int = 0
    nccl_aborted: int = 0


@contextmanager
def counting() -> Iterator[Counts]:
    """Count what all threads of this process do in the block. The counts are set at its end, and stay 0 on a real card.

    Blocks can't be nested.
    """
    counts = Counts()
    _take_counters()
    try:
        yield counts
    finally:
        vars(counts).update(_take_counters())


def _take_counters() -> dict[str, int]:
    if not IS_MOCK:
        return {}
    take = ctypes.CDLL(None).mock_gpu_take_counter
    take.restype = ctypes.c_int64
    return {field.name: take(field.name.encode()) for field in fields(Counts)}


@contextmanager
def settings(**values: int) -> Iterator[None]:
    """Change settings of the mock GPU in this process, for the time of the block. tests/gpu/README.md lists them."""
    before = {name: _swap_setting(name, value) for name, value in values.items()}
    try:
        yield
    finally:
        for name, value in before.items():
            _swap_setting(name, value)


def _swap_setting(name: str, value: int) -> int:
    swap, place = ctypes.CDLL(None).mock_gpu_swap_setting, ctypes.c_int64(value)
    swap.restype = ctypes.c_bool
    assert swap(name.encode(), ctypes.byref(place)), f"the mock GPU has no setting {name}"
    return place.value


def begin_dry_run(**values: int) -> None:
    """Log each call, and skip the work on large tensors, for the rest of this process. `values` are further settings."""
    for name, value in {"dry": 1, "skip_kernels": 1, **values}.items():
        _swap_setting(name, value)


def note(text: str) -> None:
    """Add a line to the log of a dry run."""
    _PROCESS.mock_gpu_note(text.encode())


def take_log() -> str:
    """Return the lines that a dry run has logged since the last call."""
    _PROCESS.mock_gpu_take_trace.restype = ctypes.c_char_p
    return _PROCESS.mock_gpu_take_trace().decode()


def compute(seconds: float) -> None:
    """Launch a kernel on the current stream that only takes time. Only the mock GPU has it."""
    _PROCESS.mock_gpu_compute(_current_stream(), ctypes.c_int64(round(1e6 * seconds)))


class Computation(torch.nn.Module):
    """A layer that changes nothing, and takes `seconds` on the mock GPU: a third forward, and the rest backward."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        if not torch.compiler.is_compiling():
            compute(self.seconds / 3)
            values.register_hook(lambda _: compute(2 * self.seconds / 3))
        return values


@contextmanager
def held_back() -> Iterator[None]:
    """Stop the current stream of the mock GPU until the block ends. A wait for the stream within the block never ends.

    The stream then has all work of the block at once, so the times between its events are exactly the durations.
    """
    library, semaphore = ctypes.CDLL(None), (ctypes.c_int64 * 4)()
    library.sem_init(semaphore, 0, 0)
    library.cudaLaunchHostFunc(_current_stream(), library.sem_wait, semaphore)
    try:
        yield
    finally:
        library.sem_post(semaphore)
        torch.cuda.synchronize()  # the semaphore must outlive its wait


def _current_stream() -> ctypes.c_void_p:
    return ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


def take_reports() -> list[str]:
    """Return the mistakes that the mock GPU has reported in any process of the test. They then don't fail the test."""
    with Path(os.environ["MOCK_GPU_REPORTS"]).open("r+") as file:
        reports = file.read().splitlines()
        file.truncate(0)
    return reports
