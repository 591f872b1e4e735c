"""Trains on two workers, and writes what relaxc has changed in rank 0 to a file: footprint.py FILE WORD...

The words choose the model and how the script uses relaxc. The script inspects the process, and never reads relaxc's
table. It needs a new interpreter, since it must observe the imports.
"""

import atexit
import json
import os
import re
import resource
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any

from keepalive import idle_seconds
from ports import free_port

FILE, *WORDS = sys.argv[1:]
LIMITS = {getattr(resource, name): name for name in reversed(dir(resource)) if name.startswith("RLIMIT_")}
ENVIRONMENT = dict(os.environ)
stores: list[Any] = []
events: set[str] = set()
written_variables: set[str] = set()


def is_called_by_relaxc() -> bool:
    frame = sys._getframe()
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in {__name__, *sys.stdlib_module_names}:
        frame = frame.f_back
        if frame and frame.f_code.co_name == "_find_and_load":  # relaxc has only imported the caller.
            return False
    return bool(frame) and str(frame.f_globals.get("__name__")).startswith("relaxc")


def audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("os.putenv", "os.unsetenv") and is_called_by_relaxc():
        written_variables.add(os.fsdecode(args[0]))
    elif event == "resource.setrlimit" and is_called_by_relaxc():
        events.add(LIMITS[args[0]])
    elif (
        event in ("sys.addaudithook", "sys.settrace", "sys.setprofile", "os.chdir", "os.fork") and is_called_by_relaxc()
    ):
        events.add(event)
    elif event == "sys.monitoring.register_callback" and is_called_by_relaxc():
        events.add("sys.monitoring")
    elif event == "open" and re.match(r"/proc/\d", str(args[0])) and is_called_by_relaxc():
        events.add("reads of other processes")


def spy(function: Callable[..., Any], event: str) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        if is_called_by_relaxc():
            events.add(event)
        return function(*args, **kwargs)

    return call


def is_of_relaxc(value: Any) -> bool:
    """Whether relaxc has defined a value. This avoids `isinstance`, which would load lazy modules."""
    inner = {property: "fget", partial: "func", **dict.fromkeys((classmethod, staticmethod, MethodType), "__func__")}
    if type(value) in inner:
        return is_of_relaxc(getattr(value, inner[type(value)]))
    if type(value) is FunctionType:
        module = str(value.__globals__.get("__name__"))
        return module.startswith("relaxc") or is_of_relaxc(vars(value).get("__wrapped__"))
    kind = value if issubclass(type(value), type) else type(value)
    return str(vars(kind).get("__module__")).startswith(("relaxc", "sitecustomize"))


def replaced_attributes() -> Iterator[str]:
    """Yield the attributes of all other modules and of their classes. Many modules may export one function."""
    others = [module for name, module in list(sys.modules.items()) if not name.startswith(("relaxc", "sitecustomize"))]
    members = [item for module in others if issubclass(type(module), ModuleType) for item in vars(module).items()]
    yield from (name for name, value in members if is_of_relaxc(value))
    for owner in {value for _, value in members if issubclass(type(value), type)}:
        label = "Optimizer" if torch.optim.Optimizer in owner.__mro__ else owner.__name__
        yield from (f"{label}.{name}" for name, value in vars(owner).items() if is_of_relaxc(value))


def write_changes() -> None:
    optimizers = sys.modules["torch.optim.optimizer"]
    of_modules = vars(torch.nn.modules.module)
    hooks = {
        "sys.meta_path": sys.meta_path,
        "global optimizer pre-hook": optimizers._global_optimizer_pre_hooks.values(),
        "global optimizer post-hook": optimizers._global_optimizer_post_hooks.values(),
        **{name: each.values() for name, each in of_modules.items() if re.fullmatch(r"_global_\w+_hooks", name)},
        **{number.name: [signal.getsignal(number)] for number in signal.Signals},
    }
    changes = {*events, *replaced_attributes()}
    changes |= {name for name, functions in hooks.items() if any(map(is_of_relaxc, functions))}
    changes |= {"TCP keepalive" for seconds in idle_seconds() if seconds}
    changes |= {name for name in written_variables if os.environ.get(name) != ENVIRONMENT.get(name)}
    Path(FILE).write_text(json.dumps(sorted(changes)))


def train(rank: int, port: int) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), RELAXC_HOST=str(rank), WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    if "elastic" in WORDS:
        stores.append(torch.distributed.TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False))
        membership = relaxc.membership(f"127.0.0.1:{port}", min_workers=2)
        model = relaxc.DistributedDataParallel(model, spec="late_updates", membership=membership)
    else:
        torch.distributed.init_process_group("gloo")
        model = (
            torch.distributed.fsdp.fully_shard(model)
            if "fsdp" in WORDS
            else torch.nn.parallel.DistributedDataParallel(model)
        )
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(3):
        model(torch.ones(4, 64)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    if rank == 0:
        write_changes()
    torch.distributed.barrier()


sys.addaudithook(audit)
atexit.register = spy(atexit.register, "exit handlers")
os.register_at_fork = spy(os.register_at_fork, "fork handlers")
threading.Thread.start = spy(threading.Thread.start, "threads")

import accelerate  # noqa: E402, F401
import lightning  # noqa: E402, F401
import torch._dynamo  # noqa: E402
import torch.distributed.checkpoint  # noqa: E402
import torch.distributed.fsdp  # noqa: E402

import relaxc  # noqa: E402

if "deepspeed" in WORDS:
    import shims  # noqa: F401 - it imports DeepSpeed
if "plan" in WORDS:
    relaxc.compile("late_updates")
if "wrapper" in WORDS:
    assert relaxc.DistributedDataParallel
if "train" in WORDS:
    torch.multiprocessing.start_processes(train, (free_port(),), 2, start_method="fork")
else:
    write_changes()
