"""Traces a model in a forked process.

A forward pass may change anything: buffers, attributes, global lists of losses, random numbers. Under torch.export it
would also leave fake tensors there. A forked process shares the memory of the model, keeps all such changes to itself,
and can be killed at any time.
"""

from __future__ import annotations

import gc
import os
import signal
import warnings
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection, Pipe
from threading import Thread
from typing import NoReturn

import msgspec
import torch
from torch import nn

from relaxc.background import make_idle, start_idle_session
from relaxc.manifest import ModelTrace
from relaxc.trace.graph import OnCpu, Sample, export_model, read_graph
from relaxc.user_code import describe

LIMIT = "RELAXC_TRACE_SECONDS"
"""The environment variable with the time limit of a trace. 0 turns tracing off."""


def trace_model(model: nn.Module, get_sample: Callable[[], Sample]) -> ModelTrace:
    """Trace a call of the model, and wait for the result. `BackgroundTrace` describes the arguments."""
    if os.environ.get(LIMIT) != "0":
        import_module("torch.export._trace")  # before the fork, so that later traces don't import it again
    return BackgroundTrace(model, get_sample).wait()


class BackgroundTrace:
    """Starts to trace a call of the model. `get_sample` returns the call's arguments, and runs in the forked process.

    That process sees the model and the sample as they are now, and ends when this object is deleted. A trace needs no
    other worker, and raises no error. If it fails, its `failure` says why. `BackgroundCall` describes `is_idle`.
    """

    def __init__(self, model: nn.Module, get_sample: Callable[[], Sample], is_idle: bool = False) -> None:
        self._trace: Future[ModelTrace] = Future()
        limit = os.environ.get(LIMIT, "60")
        if not limit.isdecimal():
            self._trace.set_result(ModelTrace(failure=f"{LIMIT} is {limit}, which is not a whole number of seconds"))
        elif int(limit) == 0:
            self._trace.set_result(ModelTrace(failure=f"tracing is turned off ({LIMIT}=0)"))
        else:
            try:
                self._fork(model, get_sample, int(limit), is_idle)
            except OSError as error:
                self._trace.set_result(_process_failure(error))

    @property
    def result(self) -> ModelTrace | None:
        """The trace, or None while the process works."""
        return self._trace.result() if self._trace.done() else None

    def wait(self) -> ModelTrace:
        return self._trace.result()

    def _fork(self, model: nn.Module, get_sample: Callable[[], Sample], limit: int, is_idle: bool) -> None:
        receiver, sender = Pipe(duplex=False)
        with sender, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns of each fork in a process with threads
            if not (child := os.fork()):
                _run_child(model, get_sample, sender, limit, is_idle)
        if is_idle:
            make_idle(child)
        kill = weakref.finalize(self, _kill, child, os.getpid())
        Thread(target=_collect, args=(receiver, limit, child, kill, self._trace), daemon=True).start()


def _collect(receiver: Connection, limit: int, child: int, kill: Callable[[], None], trace: Future[ModelTrace]) -> None:
    """Wait for the trace and for the end of its process. This thread doesn't hold the GIL while it waits."""
    result = ModelTrace(failure=f"the trace took more than {limit} s, the limit in {LIMIT}")
    try:
        with receiver:
            if receiver.poll(limit):
                result = msgspec.json.decode(receiver.recv_bytes(), type=ModelTrace)
    except (OSError, EOFError) as error:
        result = _process_failure(error)
    finally:
        kill()
        with suppress(ChildProcessError):  # the script may ignore or reap its children
            os.waitpid(child, 0)
        trace.set_result(result)


def _kill(child: int, parent: int) -> None:
    if os.getpid() == parent:  # A fork, such as a data loader, has a copy of the object.
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)


def _process_failure(error: Exception) -> ModelTrace:
    return ModelTrace(failure=f"the process of the trace has failed: {describe(error)}")


def _run_child(
    model: nn.Module, get_sample: Callable[[], Sample], sender: Connection, limit: int, is_idle: bool
) -> NoReturn:
    try:
        _isolate(sender.fileno(), limit)
        if is_idle:
            start_idle_session()
        import_module("torch.export._trace")
        with OnCpu():
            sample = get_sample()
        sender.send_bytes(msgspec.json.encode(read_graph(export_model(model, sample), model)))
    except BaseException as error:  # noqa: BLE001 - the model's own code may raise anything
        sender.send_bytes(msgspec.json.encode(ModelTrace(failure=f"torch.export has failed: {describe(error)}")))
    finally:
        os._exit(0)


def _isolate(pipe: int, limit: int) -> None:
    """Cut this process off from the files, sockets, signal handlers and finalizers of the script."""
    gc.freeze()
    gc.disable()  # The process is short-lived.
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGALRM})
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(2 * limit)  # in case the parent is killed
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - {pipe}:  # noqa: PTH208
        os.dup2(null, descriptor)
    torch.set_num_threads(1)  # the threads of OpenMP don't survive a fork
