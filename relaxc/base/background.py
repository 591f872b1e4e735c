"""Runs a function in a background process during training. A thread would contend with the loop for the GIL.

With the normal priority, such a process slows the steps if it shares a core with a worker. With the *idle* priority it
runs only on a core that has nothing else to do, so it would never finish if all cores are busy or spin-waiting. A
process without privileges can't raise a priority again. So `SpareCores` measures beforehand which priority suits the
host.
"""

import gc
import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryFile
from typing import IO, get_type_hints

import msgspec

from relaxc.errors import RelaxError

PROGRAM = "from relaxc.base.background import serve; serve({function!r}, {parent})"
IDLE = "--idle"

CORE_TIMES = Path("/proc/stat")
ENOUGH_CORES = 0.5
"""If this many cores are idle on average, a process with the idle priority makes good progress."""
SESSION_PRIORITY = Path("/proc/self/autogroup")
SESSION_TRIES, SESSION_PAUSE = 30, 0.1
"""On the whole host, Linux allows only one change of a session's priority in SESSION_PAUSE seconds."""


class SpareCores:
    """Measures how many of this process's cores are idle. A core that runs a build counts as busy."""

    def __init__(self) -> None:
        self._time, self._idle = time.monotonic(), _idle_seconds()

    def are_enough(self) -> bool:
        """Whether the idle cores since the last call, or since the start, would suffice for background work."""
        start, idle = self._time, self._idle
        self._time, self._idle = time.monotonic(), _idle_seconds()
        return self._idle - idle > ENOUGH_CORES * (self._time - start)


def _idle_seconds() -> float:
    """Return the total idle time of the cores that this process may use, or 0 if the system doesn't tell it."""
    try:
        rows = [line.split() for line in CORE_TIMES.read_text().splitlines() if line.startswith("cpu")]
    except OSError:
        return 0.0
    usable = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    return sum(int(row[4]) for row in rows if row[0] in usable) / os.sysconf("SC_CLK_TCK")


def has_idle_priority() -> bool:
    return hasattr(os, "sched_getscheduler") and os.sched_getscheduler(0) == os.SCHED_IDLE


def make_idle(process: int) -> None:
    """Give the idle priority to a process that has just started. Its threads and children inherit the priority."""
    with suppress(OSError):  # The process may have ended, or a sandbox may forbid the call.
        os.sched_setscheduler(process, os.SCHED_IDLE, os.sched_param(0))


def start_idle_session() -> None:
    """Move this process into a new session with the lowest priority.

    Linux may first share a core between sessions, and only then between their processes. In the session of its own
    worker, an idle process would take time from the other workers of the host.
    """
    os.setsid()
    for _ in range(SESSION_TRIES):
        try:
            SESSION_PRIORITY.write_text("19")
        except BlockingIOError:
            time.sleep(SESSION_PAUSE)
        except OSError:  # This kernel doesn't share cores between sessions.
            return
        else:
            return


class _Outcome[Result](msgspec.Struct, frozen=True):
    """The last line of the process's output."""

    result: Result | None = None
    error: str = ""


class BackgroundCall[Result]:
    """Starts a process that calls `function(argument)`. The process ends with this object, or with its parent.

    `function` has the form "module:name", and its parameter has a type annotation. The argument and the result travel
    as JSON. The process prints nothing, and no method waits for it or raises an error. With `is_idle`, the process
    has the idle priority.
    """

    def __init__(self, function: str, argument: object, result_type: type[Result], is_idle: bool = False) -> None:
        self._result_type = result_type
        self._outcome: _Outcome[Result] | None = None
        try:
            self._start(function, argument, is_idle)
        except OSError as error:  # For example, the disk is full. The training can go on without a result.
            self._outcome = _Outcome(error=str(error))

    @property
    def result(self) -> Result | None:
        """The result, or None while the process works and after it has failed."""
        return self._poll().result

    @property
    def error(self) -> str:
        """Why the process has failed, or else an empty string."""
        return self._poll().error

    def _start(self, function: str, argument: object, is_idle: bool) -> None:
        program = [sys.executable, "-P", "-c", PROGRAM.format(function=function, parent=os.getpid())]
        program += [IDLE] if is_idle else []
        group = None if is_idle else 0  # An idle process starts a session, which the leader of a group can't do.
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
        with ExitStack() as on_failure, TemporaryFile() as file:  # A full pipe would make the training loop wait.
            self._output = on_failure.enter_context(TemporaryFile())
            file.write(msgspec.json.encode(argument))
            file.seek(0)
            self._process = subprocess.Popen(
                program, stdin=file, stdout=self._output, stderr=self._output, env=environment, process_group=group
            )
            on_failure.pop_all()
        if is_idle:
            make_idle(self._process.pid)
        weakref.finalize(self, _end, self._process, self._output, os.getpid())

    def _poll(self) -> _Outcome[Result]:
        if self._outcome is None and self._process.poll() is not None:
            self._output.seek(0)
            last = (self._output.read().strip().splitlines() or [b"the process was killed"])[-1]
            try:
                self._outcome = msgspec.json.decode(last, type=_Outcome[self._result_type])  # type: ignore[name-defined]
            except msgspec.DecodeError:
                self._outcome = _Outcome(error=last.decode(errors="replace"))
        return self._outcome or _Outcome()


def _end(process: subprocess.Popen[bytes], output: IO[bytes], parent: int) -> None:
    output.close()
    if os.getpid() == parent and process.poll() is None:  # A fork, such as a data loader, has a copy of the object.
        process.kill()
        with suppress(ProcessLookupError):  # The process may have had no group of its own yet.
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def serve(function: str, parent: int) -> None:
    """Call `function` with the argument on standard input, write the outcome, and end the process."""
    if IDLE in sys.argv:
        start_idle_session()
    threading.Thread(target=_end_with, args=(parent,), daemon=True).start()
    gc.disable()  # The process is short-lived, and most of its objects stay in use.
    call = resolve_name(function)
    argument_type = next(iter(get_type_hints(call).values()))
    try:
        outcome = _Outcome(call(msgspec.json.decode(sys.stdin.buffer.read(), type=argument_type)))
    except RelaxError as error:
        outcome = _Outcome(error=f"{error.message} ({error.code})" + (f": {error.help}" if error.help else ""))
    os.write(sys.stdout.fileno(), b"\n" + msgspec.json.encode(outcome))
    os._exit(0)  # Python's own cleanup would delay the result, and could write further lines.


def _end_with(parent: int) -> None:
    """Kill this process and its compilers when `parent` has ended."""
    while os.getppid() == parent:
        time.sleep(0.5)
    os.killpg(0, signal.SIGKILL)
