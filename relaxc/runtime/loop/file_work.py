"""Runs the file operations of `save()` and `resume()` so that a slow disk doesn't count as a hang.

The operation runs in a thread. Meanwhile the training threads of all processes gather their status: busy, done, or an
error. If rank 0 writes for 1 s and rank 1 for 60 s, rank 0 hears "busy" every 0.25 s, so none of its waits times out.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

import torch

from relaxc.errors import ExchangeError, RelaxError
from relaxc.runtime.detection.liveness import own_socket
from relaxc.runtime.loop.attachment import Attachment

FILE_TIMEOUT = 3600.0
"""Seconds after which a disk counts as hanging, unless the timeout of the run is longer."""
INTERVAL = 0.25
"""Seconds between two messages of a busy process."""
BUSY = "busy"

T = TypeVar("T")
Gather = Callable[[Any], list[Any]]


def run_file_work(action: Callable[[], T], gather: Gather, attachment: Attachment, folder: str, name: str) -> T:
    """Run `action` in each process that `gather` reaches, and wait for all. Errors name this process `name`.

    If the action raises an error in one process, all processes raise an error. OSError becomes RX0704.
    """
    future: Future[T] = Future()
    arguments = action, future, attachment.checked.parameters.device
    threading.Thread(target=_run, args=arguments, name="relaxc files", daemon=True).start()
    limit = max(FILE_TIMEOUT, attachment.connection.groups.timeout.total_seconds())
    deadline = time.monotonic() + limit

    def is_busy() -> bool:
        wait([future], INTERVAL)
        own_socket().record_event(attachment.progress.iterations)
        return not future.done() and time.monotonic() < deadline

    def own_error() -> BaseException | None:
        error = future.exception() if future.done() else TimeoutError(f"it has taken more than {limit:g} s")
        return _file_error(folder, error) if isinstance(error, OSError) else error

    answers: list[Any] = [BUSY]
    try:
        while BUSY in answers:
            answers = gather(BUSY if is_busy() else _describe(own_error(), name))
    finally:
        while is_busy():  # another worker is lost, but the training must not change a tensor that is being written
            pass
    if (error := own_error()) is not None:
        raise error
    for code, message, help in filter(None, answers):
        raise ExchangeError(code, message, help)
    return future.result()


def _run(action: Callable[[], T], future: Future[T], device: torch.device) -> None:
    try:
        if device.type == "cuda":
            torch.cuda.set_device(device)  # a new thread would use GPU 0
        future.set_result(action())
    except Exception as error:  # noqa: BLE001 - the training thread raises it
        future.set_exception(error)


def _describe(error: BaseException | None, name: str) -> list[Any] | None:
    if isinstance(error, RelaxError):
        return [error.code, f"{name}: {error.message}", error.help]
    return None if error is None else ["RX0704", f"{name} has failed with {error!r}", "look at its traceback"]


def _file_error(folder: str, cause: OSError) -> ExchangeError:
    error = ExchangeError(
        "RX0704", f"a checkpoint in {folder} can't be written or read ({cause})",
        "check the permissions and the free space; the last finished checkpoint is unchanged",
    )  # fmt: skip
    error.__cause__ = cause
    return error
