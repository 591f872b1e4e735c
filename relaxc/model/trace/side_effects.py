"""Keeps a trace from changing files or reaching other processes, since it runs branches that training never takes.

An audit hook refuses these operations. The common ones are skipped instead, so that the trace can go on.
"""

from __future__ import annotations

import _posixsubprocess
import builtins
import io
import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

SKIPPED = (
    "remove", "unlink", "rename", "replace", "mkdir", "rmdir", "link", "symlink", "truncate", "chmod", "chown", "utime",
    "setxattr", "removexattr", "system", "kill", "killpg",
)  # fmt: skip
"""The functions of `os` that do nothing in a trace."""
EVENTS = {
    *(f"os.{name}" for name in (*SKIPPED, "exec", "fork", "forkpty", "posix_spawn")),
    *("subprocess.Popen", "socket.connect", "socket.sendto", "socket.sendmsg", "sqlite3.connect"),
}
"""The audit events that are refused. The event `open` is also refused if it has one of `WRITE_FLAGS`."""
WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
SAVERS = {"torch": "save", "safetensors.torch": "save_file", "safetensors.numpy": "save_file"}
"""By module, a function that opens its file in native code, which causes no audit event."""


class SideEffectError(PermissionError):
    """The forward pass has tried an operation that a trace refuses."""


def block_side_effects() -> None:
    """Skip or refuse the side effects from now on. This can't be undone, so it must run in a forked process."""
    for module, name in SAVERS.items():
        with suppress(ImportError):  # Replacing the code also covers `from torch import save`.
            getattr(import_module(module), name).__code__ = _nothing.__code__
    for name in vars(os).keys() & SKIPPED:
        setattr(os, name, partial(_call_or_skip, getattr(os, name)))
    builtins.open = io.open = partial(_open_or_discard, open)
    os.open = partial(_open_descriptor_or_discard, os.open)
    # The method `spawn` of multiprocessing causes no audit event.
    _posixsubprocess.fork_exec = partial(_start_process, _posixsubprocess.fork_exec)
    time.sleep = sys.breakpointhook = _nothing  # They would use up the time of the trace.
    sys.addaudithook(partial(_refuse, _count_imports()))


def _refuse(imports: int, event: str, args: tuple[Any, ...]) -> None:
    is_write = event == "open" and args[2] & WRITE_FLAGS and not isinstance(args[0], int) and args[0] != os.devnull
    if (is_write or event in EVENTS) and _count_imports() <= imports:  # A lazy import may build its caches.
        raise SideEffectError(f"a trace doesn't allow {event}")


def _count_imports() -> int:
    """Return the number of importlib's frames on the stack. It has some from the start if the script is imported."""
    frames = traceback.walk_stack(sys._getframe())  # noqa: SLF001 - Python documents it
    return sum(frame.f_code.co_filename == "<frozen importlib._bootstrap>" for frame, _ in frames)


def _call_or_skip(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except SideEffectError:
        return None


def _open_or_discard(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except SideEffectError:
        kwargs.pop("file", None)
        return function(os.open(os.devnull, os.O_RDWR), *args[1:], **kwargs)  # A descriptor also suits the mode "x".


def _open_descriptor_or_discard(function: Callable[..., int], /, *args: Any, **kwargs: Any) -> int:
    try:
        return function(*args, **kwargs)
    except SideEffectError:
        return function(os.devnull, os.O_RDWR)


def _start_process(function: Callable[..., Any], *args: Any) -> Any:
    sys.audit("os.fork")
    return function(*args)


def _nothing(*_args: Any, **_kwargs: Any) -> None:
    pass
