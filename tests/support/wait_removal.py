"""Finds the places where relaxc makes one stream wait for another, and removes one of them for a while.

The runtime's waits are calls of functions whose names begin with stream_wait. The mock GPU ignores a wait if the return
address of the call is on the stack, so nothing is compiled again. A function in Python is compiled without the line.
"""

import ctypes
import functools
import importlib
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import CodeType

import relaxc
from relaxc.base.resources import folder
from relaxc.build.runtime_library import load_runtime

PACKAGE = Path(relaxc.__file__).parent
PYTHON_WAIT = re.compile(r"^( *)[\w.()]+\.(wait_stream|wait_event|wait_on_stream|side_stream\.synchronize)\(.*")


@dataclass(frozen=True)
class Wait:
    """`place` is the offset of a return address in the runtime's library, or a line of the Python file `path`."""

    name: str
    place: int
    path: Path | None = None


def count_in_source_of_runtime() -> int:
    """Count the calls of the functions that wait. Also checks that only streams.h makes a stream wait directly."""
    texts = [re.sub(r"//.*", "", path.read_text()) for path in folder("runtime").rglob("*") if path.is_file()]
    assert sum(len(re.findall(r"(?:->|\.)block\(", text)) for text in texts) == 1
    lines = [line for text in texts for line in text.splitlines() if "void " not in line]
    return sum(len(re.findall(r"\bstream_wait\w*\(", line)) for line in lines)


def waits_of_runtime(library: Path) -> list[Wait]:
    """Return the calls in the machine code. Each has one place there only if the library was built with -O0."""
    listing = subprocess.run(
        ["objdump", "--disassemble", "--no-show-raw-insn", library], capture_output=True, text=True, check=True
    ).stdout
    waits = []
    for call in re.finditer(r"<(_ZN\w*\dstream_wait\w*)(?:@plt)?>\n +([0-9a-f]+):", listing):
        header = listing.rindex(">:\n", 0, call.start())
        caller = listing[listing.rindex("<", 0, header) + 1 : header]
        waits.append(Wait(f"{_readable(call[1])} in {_readable(caller)}", int(call[2], 16)))
    return waits


def _readable(symbol: str) -> str:
    return subprocess.run(["c++filt", "-p", symbol], capture_output=True, text=True, check=True).stdout.strip()


def waits_of_python() -> list[Wait]:
    return [
        Wait(f"{path.name}:{number}", number, path)
        for path in sorted(PACKAGE.rglob("*.py"))
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if PYTHON_WAIT.match(line)
    ]


@contextmanager
def removed(wait: Wait | None) -> Iterator[set[int]]:
    """Remove the wait in this process. At the end the set has the places of the runtime's waits that were reached."""
    mock_gpu, reached = ctypes.CDLL(None), set[int]()
    ignored = [wait.place] if wait and not wait.path else []
    addresses = (ctypes.c_uint64 * 1000)(*ignored)
    mock_gpu.mock_gpu_watch_waits(load_runtime().__file__.encode(), addresses, ctypes.c_size_t(len(ignored)))
    try:
        with _without_line(wait.path, wait.place) if wait and wait.path else nullcontext():
            yield reached
        reached.update(addresses[: mock_gpu.mock_gpu_seen_waits(addresses, ctypes.c_size_t(len(addresses)))])
    finally:
        mock_gpu.mock_gpu_watch_waits(b"", addresses, ctypes.c_size_t(0))


@contextmanager
def _without_line(path: Path, number: int) -> Iterator[None]:
    lines = path.read_text().splitlines()
    lines[number - 1] = PYTHON_WAIT.sub(r"\1pass", lines[number - 1])
    code = _function_at(compile("\n".join(lines), path, "exec"), number)
    assert code is not None
    module = importlib.import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
    function = functools.reduce(getattr, code.co_qualname.split("."), module)
    function = getattr(function, "__wrapped__", function)
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original


def _function_at(code: CodeType, line: int) -> CodeType | None:
    """Return the innermost function of `code` that has this line."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and (found := _function_at(inner, line)):
            return found
    return code if any(number == line for _, _, number in code.co_lines()) else None
