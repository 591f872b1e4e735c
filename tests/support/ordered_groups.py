"""Process groups on the CPU that match messages by their order, as NCCL does (ordered_group.cpp)."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from relaxc.build import cache
from relaxc.build.compiler import compile_file, find
from relaxc.build.torch_flags import python_include, torch_flags
from relaxc.runtime.comm import nccl

SOURCE = Path(__file__).resolve().parents[1] / "support" / "ordered_group.cpp"
LIBRARY = "ordered_group.so"


def built() -> Path:
    """Return the library of ordered_group.cpp, from the cache or compiled now."""
    flags, compiler = torch_flags(), find()
    key = cache.key_of([flags.binary, compiler.version, SOURCE.read_bytes()])

    def make(folder: Path) -> None:
        arguments = [*flags.defines, "-O0", "-fPIC", "-pthread", "-shared", *flags.includes, python_include(),
                     str(SOURCE), *flags.link, "-o", LIBRARY]  # fmt: skip
        compile_file(compiler, arguments, folder, cache.log_path(folder, key))

    return cache.get_or_build("tests", key, make, what=SOURCE.name, report=lambda _line: None) / LIBRARY


def _module(library: Path) -> Any:
    spec = importlib.util.spec_from_file_location("ordered_group", library)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@contextmanager
def fake_nccl(library: Path, *, blocks: bool = True) -> Iterator[list[dist.ProcessGroup]]:
    """Plans that are attached in this context use such groups, which the list collects.

    Without `blocks`, waiting for a message returns at once, as on a device, and the message belongs to no tensor.
    """
    made: list[dist.ProcessGroup] = []

    def make(store: Store, rank: int, workers: int, limit: timedelta) -> dist.ProcessGroup:
        group = dist.ProcessGroup(store, rank, workers)
        backend = _module(library).ordered(dist.ProcessGroupGloo(store, rank, workers, limit), blocks)
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.CUSTOM, backend)
        made.append(group)
        return group

    with patch.multiple(nccl, _make_nccl_group=make, _has_nccl=lambda *_: True):
        yield made
