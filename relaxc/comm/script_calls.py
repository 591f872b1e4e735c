"""Observes the blocking collectives that a script makes itself, for a warning, the summary and `relaxc predict`.

`sys.monitoring` reports the calls of torch.distributed's functions, however the script has imported them. The functions
stay torch's own, since torch.compile recognizes them by their identity.
"""

import inspect
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import cache
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch.distributed as dist

from relaxc.base.collective_advice import OF_SUBCLASS
from relaxc.base.torch_compat.objects import never_compiled

COLLECTIVES = ("all_reduce", "all_gather", "all_to_all", "broadcast", "reduce", "gather", "scatter", "barrier")
"""The beginnings of the functions' names."""
HELPERS = re.compile(
    r"torch\.(distributed\.|autograd\.function)|accelerate\.(utils\.|accelerator)|transformers\.trainer_pt_utils"
    r"|unittest\.mock|lightning_utilities|.*lightning.*\.(strategies\.|utilities\.distributed|core\.module|fabric$)"
)
"""The modules that make a call for their caller."""
EXCHANGERS = ("relaxc.", "deepspeed.", "torch.distributed.fsdp", "torch.distributed.algorithms", "torch.nn.parallel")
"""The modules whose calls belong to the exchange of the gradients or of the shards."""

call_counts = Counter[str]()
"""The calls since `count_calls`, by a name that says where the script makes them: "all_reduce at train.py:41"."""
_observers: set[Callable[[str], AbstractContextManager[Any]]] = set()
_functions: set[CodeType] = set()


def observe_calls(observe: Callable[[str], AbstractContextManager[Any]]) -> None:
    """From now on, run each call of `call_counts` in the block `observe(name)`."""
    _observers.add(observe)
    count_calls()


@cache
def count_calls() -> None:
    """From now on, count each blocking collective of all ranks in the main thread."""
    monitoring, block = sys.monitoring, ExitStack()
    tool = next((tool for tool in (4, 3) if monitoring.get_tool(tool) is None), None)  # The other ids are reserved.
    if tool is None:
        return

    @never_compiled
    def begin(code: CodeType, _offset: int) -> None:
        if threading.current_thread() is threading.main_thread():
            frame = sys._getframe()  # noqa: SLF001
            while frame.f_code is not code and frame.f_back is not None:
                frame = frame.f_back
            if any(outer.f_code in _functions for outer, _ in islice(walk_stack(frame), 1, 4)):
                return  # all_gather_into_tensor, for example, calls all_gather_single through its decorators.
            block.close()  # The last call may have raised an exception.
            if name := _name_of(frame):
                call_counts[name] += 1
                for observe in _observers:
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
            _functions.add(code := inspect.unwrap(function).__code__)
            monitoring.set_local_events(tool, code, events)


def _name_of(call: FrameType) -> str:
    """Return the name of a call, or "" if it doesn't block, involves only some ranks, or is part of an exchange."""
    group, frame = call.f_locals.get("group"), call
    if call.f_locals.get("async_op") or not dist.is_initialized():
        return ""
    if group is not None and not (isinstance(group, dist.ProcessGroup) and group.size() == dist.get_world_size()):
        return ""
    while not (module := str(frame.f_globals.get("__name__"))).startswith(EXCHANGERS):
        if frame.f_back is None or not HELPERS.match(module):
            file = f"{module.replace('.', '/')}.py" if "." in module else Path(frame.f_code.co_filename).name
            return f"{call.f_code.co_name} at {file}:{frame.f_lineno}{_part_of_trainer(frame, module)}"
        frame = frame.f_back
    return ""


def _part_of_trainer(caller: FrameType, module: str) -> str:
    """Return the words that name a method of Hugging Face's Trainer, since each method has another remedy."""
    if module == "transformers.trainer":
        return f" in Trainer.{caller.f_code.co_name}"
    modules = (base.__module__ for base in type(caller.f_locals.get("self")).__mro__)
    return f" in {OF_SUBCLASS}" if "transformers.trainer" in modules else ""
