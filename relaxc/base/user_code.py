"""Imports a user's object that a command line names as `module:name`, and finds the user's line in a traceback."""

import importlib
import importlib.util
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from textwrap import shorten
from typing import Any

NAMED = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*")
"""The form `package.module:name`."""
SENTENCE_END = re.compile(r"(?<!\be\.g)(?<!\bi\.e)(?<!\bvs)\. ")


def import_object(option: str) -> Any:
    """Import the object `package.module:name`.

    Raises ImportError, AttributeError, and whatever the user's module raises.
    """
    module_name, _, name = option.partition(":")
    if "" not in sys.path and str(Path.cwd()) not in sys.path:
        sys.path.insert(0, str(Path.cwd()))  # as `python -m` does: the user's module is often beside the spec
    return attrgetter(name)(importlib.import_module(module_name))


def describe(error: BaseException) -> str:
    """One line about an exception: its type, the first sentence of its message, and the user's line."""
    message = SENTENCE_END.split(next(iter(str(error).strip().splitlines()), ""))[0].strip().rstrip(".")
    kind = type(error).__name__
    return (f"{kind}: {shorten(message, 200, placeholder=' ...')}" if message else kind) + user_line(error)


def user_line(error: BaseException) -> str:
    """The innermost line of the user's code in the traceback, as ` (file:line)`. Empty if there is none.

    Lines of torch, relaxc and Python's standard library don't count. If the exception has no other line, the exceptions
    that caused it are searched.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({error.filename}:{error.lineno})"
    for cause in _causes(error):
        for frame in reversed(traceback.extract_tb(cause.__traceback__)):
            if _is_user_code(frame.filename):
                return f" ({frame.filename}:{frame.lineno})"
    return ""


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the exception, its cause, and so on, until an exception repeats."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        yield cause
        cause = cause.__cause__ or cause.__context__


def _is_user_code(file: str) -> bool:
    if file.startswith("<"):
        return False  # code that torch.fx generated, or a frozen module
    path = Path(file)
    if any(path.is_relative_to(folder) for folder in _own_folders()):
        return False
    installed = {"site-packages", "dist-packages"} & set(path.parts)
    return bool(installed) or not path.is_relative_to(sysconfig.get_path("stdlib"))


def _own_folders() -> Iterator[Path]:
    """The folders of relaxc and torch."""
    yield Path(__file__).parents[1]
    torch = importlib.util.find_spec("torch")
    if torch is not None and torch.origin is not None:
        yield Path(torch.origin).parent
