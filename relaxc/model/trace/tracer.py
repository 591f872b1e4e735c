"""Traces a model with torch.export in a forked process, which isolates the side effects of its forward pass.

A forward pass may change anything: buffers, attributes, global lists of losses, random numbers. Under torch.export it
would also leave fake tensors there. A forked process shares the memory of the model, keeps all such changes to itself,
and can be killed at any time.
"""

from __future__ import annotations

import gc
import os
import signal
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import NoReturn

import msgspec
import torch
from torch import nn

from relaxc.base.torch_compat.export import import_exporter
from relaxc.base.user_code import describe
from relaxc.model.trace.graph import OnCpu, Sample, export_model, read_graph
from relaxc.plan.manifest import ModelTrace

LIMIT = "RELAXC_TRACE_SECONDS"
"""The environment variable with the time limit of a trace. 0 turns tracing off."""


def trace_model(model: nn.Module, get_sample: Callable[[], Sample]) -> ModelTrace:
    """Trace a call of the model. `get_sample` returns the arguments of the call, and runs in the forked process.

    This function needs no other worker, and raises no error. If the trace fails, its `failure` says why.
    """
    limit = os.environ.get(LIMIT, "60")
    if not limit.isdecimal():
        return ModelTrace(failure=f"{LIMIT} is {limit}, which is not a whole number of seconds")
    if int(limit) == 0:
        return ModelTrace(failure=f"tracing is turned off ({LIMIT}=0)")
    import_exporter()  # before the fork, so that later traces don't import it again
    receiver, sender = Pipe(duplex=False)
    try:
        with receiver, sender, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns of each fork in a process with threads
            if not (child := os.fork()):
                _run_child(model, get_sample, sender, int(limit))
            try:
                sender.close()
                if not receiver.poll(int(limit)):
                    return ModelTrace(failure=f"the trace took more than {limit} s, the limit in {LIMIT}")
                return msgspec.json.decode(receiver.recv_bytes(), type=ModelTrace)
            finally:
                with suppress(ProcessLookupError, ChildProcessError):  # the script may ignore or reap its children
                    os.kill(child, signal.SIGKILL)
                    os.waitpid(child, 0)
    except (OSError, EOFError) as error:
        return ModelTrace(failure=f"the process of the trace has failed: {describe(error)}")


def _run_child(model: nn.Module, get_sample: Callable[[], Sample], sender: Connection, limit: int) -> NoReturn:
    try:
        _isolate(sender.fileno(), limit)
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
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGALRM})
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(2 * limit)  # in case the parent is killed
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - {pipe}:  # noqa: PTH208
        os.dup2(null, descriptor)
    torch.set_num_threads(1)  # the threads of OpenMP don't survive a fork
