"""Traces a model with torch.export in a forked process, which isolates the side effects of its forward pass.

A forward pass may change anything: buffers, attributes, global lists of losses, random numbers. Under torch.export it
would also leave fake tensors there. A forked process shares the memory of the model, keeps all such changes to itself,
and can be killed at any time. If the forward pass depends on the values of tensors, each branch gets its own process.
"""

from __future__ import annotations

import gc
import math
import os
import signal
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from multiprocessing.connection import Connection, Pipe
from typing import NoReturn

import msgspec
import torch
from torch import nn

from relaxc.base.torch_compat.export import import_exporter
from relaxc.base.user_code import describe
from relaxc.model.trace.answers import Answers, Choices
from relaxc.model.trace.branches import Attempt, trace_branches
from relaxc.model.trace.graph import OnCpu, Sample, count_reads, export_model, read_graph
from relaxc.model.trace.module_roles import whole_shape
from relaxc.model.trace.side_effects import SideEffectError, block_side_effects
from relaxc.plan.manifest import ModelTrace
from relaxc.plan.parameters import plain_name

LIMIT = "RELAXC_TRACE_SECONDS"
"""The environment variable with the time limit of a trace. 0 turns tracing off."""
MOST_ATTEMPTS = 64
"""The maximum number of calls of torch.export for one model."""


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
    deadline, attempts = time.monotonic() + int(limit), count(1)
    too_slow = _failed(f"the trace took more than {limit} s, the limit in {LIMIT}")

    def export(choices: Choices) -> Attempt:
        if next(attempts) > MOST_ATTEMPTS:
            return _failed("the forward pass has too many branches that depend on the values of tensors")
        seconds = deadline - time.monotonic()
        attempt = _in_fork(lambda: _export(model, get_sample, choices), seconds) if seconds > 0 else None
        return attempt or too_slow

    matrices = [plain_name(n) for n, p in model.named_parameters() if p.requires_grad and len(whole_shape(p)) > 1]
    return trace_branches(export, matrices)


def _failed(reason: str) -> Attempt:
    return Attempt(ModelTrace(failure=reason))


def _in_fork(export: Callable[[], Attempt], seconds: float) -> Attempt | None:
    """Return the result of `export` in a forked process, or None if it takes too long."""
    receiver, sender = Pipe(duplex=False)
    try:
        with receiver, sender, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns of each fork in a process with threads
            if not (child := os.fork()):
                _run_child(export, sender, math.ceil(seconds))
            try:
                sender.close()
                return msgspec.json.decode(receiver.recv_bytes(), type=Attempt) if receiver.poll(seconds) else None
            finally:
                with suppress(ProcessLookupError, ChildProcessError):  # the script may ignore or reap its children
                    os.kill(child, signal.SIGKILL)
                    os.waitpid(child, 0)
    except (OSError, EOFError) as error:
        return _failed(f"the process of the trace has failed: {describe(error)}")


def _run_child(export: Callable[[], Attempt], sender: Connection, limit: int) -> NoReturn:
    try:
        _isolate(sender.fileno(), limit)
        sender.send_bytes(msgspec.json.encode(export()))
    finally:
        os._exit(0)


def _export(model: nn.Module, get_sample: Callable[[], Sample], choices: Choices) -> Attempt:
    answers = Answers(choices)
    try:
        with OnCpu():
            sample = get_sample()
        block_side_effects()
        exported = export_model(model, sample, answers)
        trace, reads = answers.with_guesses(read_graph(exported, model)), count_reads(exported)
        is_rejected = bool(trace.failure)  # The model has returned before its first layer.
    except BaseException as error:  # noqa: BLE001 - the model's own code may raise anything
        trace, reads = ModelTrace(failure=f"torch.export has failed: {describe(error)}"), 0
        is_rejected = answers.are_rejected or isinstance(error, SideEffectError)
    return Attempt(trace, reads, answers.questions, answers.gave_symbols, is_rejected)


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
