"""Observes the blocking collectives that a script makes itself, for the run summary and for `relaxc predict`.

`sys.monitoring` reports the calls of torch.distributed's functions, however the script has imported them. The functions
stay torch's own, since torch.compile recognizes them by their identity.
"""

import inspect
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import cache
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch.distributed as dist

from relaxc.base.torch_compat.objects import never_compiled

COLLECTIVES = ("all_reduce", "all_gather", "all_to_all", "broadcast", "reduce", "gather", "scatter", "barrier")
"""The beginnings of the functions' names."""
HELPERS = ("torch.distributed.", "accelerate.utils.", "accelerate.accelerator")
"""The modules that make a call for their caller."""
EXCHANGERS = ("relaxc.", "deepspeed.", "torch.distributed.fsdp", "torch.distributed.algorithms", "torch.nn.parallel")
"""The modules whose calls belong to the exchange of the gradients or of the shards."""


@cache
def observe_calls(observe: Callable[[str], AbstractContextManager[Any]]) -> None:
    """From now on, run each blocking collective of all ranks in the block `observe(name)`, in the main thread.

    A name says where the script makes the call: "all_reduce at train.py:41".
    """
    monitoring, block = sys.monitoring, ExitStack()
    tool = next((tool for tool in (4, 3) if monitoring.get_tool(tool) is None), None)  # The other ids are reserved.
    if tool is None:
        return

    @never_compiled
    def begin(code: CodeType, _offset: int) -> None:
        if threading.current_thread() is threading.main_thread():
            block.close()  # The last call may have raised an exception, or may make this call.
            frame = sys._getframe()  # noqa: SLF001
            while frame.f_code is not code and frame.f_back is not None:
                frame = frame.f_back
            if name := _name_of(frame):
                block.enter_context(observe(name))

    @never_compiled
    def end(*_: object) -> None:
        if threading.current_thread() is threading.main_thread():
            block.close()

    monitoring.use_tool_id(tool, "relaxc")
    monitoring.register_callback(tool, monitoring.events.PY_START, begin)
    monitoring.register_callback(tool, monitoring.events.PY_RETURN, end)
    for name, function in vars(dist.distributed_c10d).items():
        if name.startswith(COLLECTIVES) and "object" not in name and type(function) is FunctionType:
            events = monitoring.events.PY_START | monitoring.events.PY_RETURN
            monitoring.set_local_events(tool, inspect.unwrap(function).__code__, events)


def _name_of(call: FrameType) -> str:
    """Return the name of a call, or "" if it doesn't block, involves only some ranks, or is part of an exchange."""
    group, frame = call.f_locals.get("group"), call
    if call.f_locals.get("async_op") or not dist.is_initialized():
        return ""
    if group is not None and not (isinstance(group, dist.ProcessGroup) and group.size() == dist.get_world_size()):
        return ""
    while not (module := str(frame.f_globals.get("__name__"))).startswith(EXCHANGERS):
        if frame.f_back is None or not module.startswith(HELPERS):
            file = f"{module.replace('.', '/')}.py" if "." in module else Path(frame.f_code.co_filename).name
            return f"{call.f_code.co_name} at {file}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
