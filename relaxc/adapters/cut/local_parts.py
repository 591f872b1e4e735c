"""Notices where a script reads a *local part*, such as `DTensor.to_local()` or ZeRO's `ds_tensor`, and warns of it.

With `--shards`, each replica has a copy of each part, so the parts of all ranks no longer add up to one tensor. The
script may pass the parts through any code, so relaxc can't tell whether it combines them correctly.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterable
from functools import cache, wraps
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch._dynamo.eval_frame import skip_code
from torch._guards import TracingContext

from relaxc.log import advise

LIBRARIES = ("torch", "relaxc", "deepspeed", "transformers", "accelerate")
"""The packages that combine local parts over the right ranks. All other code counts as the script."""


class Copies(NamedTuple):
    """How many ranks have the same local part, and how to combine the parts of one replica."""

    ranks: int
    remedy: str


CopiesOf = Callable[[Any], Copies | None]
"""Takes the object that the script has read, and returns the `Copies` of its local part, or None if it has none."""


def note_read(caller: FrameType, copies_of: CopiesOf, owner: Any) -> None:
    """Warn that a local part is read, if `caller` belongs to the script."""
    traced = TracingContext.extract_stack()  # torch.compile calls `to_local` on behalf of the line that it traces.
    if not (traced or _is_script(caller)) or not dist.is_initialized() or (copies := copies_of(owner)) is None:
        return
    file, line = (traced[-1].filename, traced[-1].lineno) if traced else (caller.f_code.co_filename, caller.f_lineno)
    if dist.get_rank() == 0:
        advise(
            f"{file}:{line} takes a rank's part of a tensor. With --shards, {copies.ranks} ranks have each part, so a "
            "sum, a count or a list of the parts of all ranks is wrong, and raises no error. "
            f"To combine parts, {copies.remedy}"
        )


def _is_script(frame: FrameType) -> bool:
    """Whether `frame` belongs to the script. Code that torch.compile has generated has no module."""
    return frame.f_globals.get("__name__", "torch").partition(".")[0] not in LIBRARIES


@cache
def watch_attribute(owner: type, name: str, copies_of: CopiesOf) -> None:
    """Call `note_read` when the script reads the attribute `name` of an instance of `owner`."""
    stored = getattr(owner, name, None) or _InstanceAttribute(name)

    def read(instance: Any) -> Any:
        value = stored.__get__(instance)
        # torch's C++ operators also read such attributes below the script's frame, so the line must name the attribute.
        if not torch.compiler.is_compiling() and _is_script(caller := sys._getframe(1)):  # noqa: SLF001, SIM102
            if value is not None and caller.f_lineno in _lines_with(name, caller.f_code):
                note_read(caller, copies_of, instance)
        return value

    skip_code(read.__code__)  # After a graph break, torch.compile would compile this function on its own.
    setattr(owner, name, property(read, stored.__set__, stored.__delete__))


@cache
def watch_method(owner: Any, name: str, copies_of: CopiesOf) -> None:
    """Call `note_read` when the script calls the method `name` of an instance of `owner`."""
    method = getattr(owner, name)

    @wraps(method)
    def watched(instance: Any, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_dynamo_compiling():
            note_read(sys._getframe(1), copies_of, instance)  # noqa: SLF001
        return method(instance, *args, **kwargs)

    setattr(owner, name, watched)


@cache
def _lines_with(name: str, code: CodeType) -> set[int | None]:
    return {each.positions and each.positions.lineno for each in dis.get_instructions(code) if each.argval == name}


class WatchedList(list[Any]):
    """A list of local parts that calls `note_read` when the script reads them."""

    def __init__(self, parts: Iterable[Any], copies_of: CopiesOf) -> None:
        super().__init__(parts)
        self._copies_of = copies_of

    def __iter__(self) -> Any:
        note_read(sys._getframe(1), self._copies_of, self)  # noqa: SLF001
        return super().__iter__()

    def __getitem__(self, index: Any) -> Any:
        note_read(sys._getframe(1), self._copies_of, self)  # noqa: SLF001
        return super().__getitem__(index)


class _InstanceAttribute:
    """A descriptor that behaves like an ordinary attribute."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if self._name not in instance.__dict__:
            raise AttributeError(f"{type(instance).__name__!r} object has no attribute {self._name!r}")
        return instance.__dict__[self._name]

    def __set__(self, instance: Any, value: Any) -> None:
        instance.__dict__[self._name] = value

    def __delete__(self, instance: Any) -> None:
        del instance.__dict__[self._name]
