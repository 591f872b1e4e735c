"""Runs a command below a supervisor, so that a signal which ends the command leaves none of its processes behind.

The supervisor is a process between relaxc and the command. It is a *subreaper* (prctl(2)): if a process below it loses
its parent, the supervisor adopts this *orphan*, whatever its session or process group is.

    `relaxc run -- sh -c "python train.py; echo done"` gets SIGTERM, and asks the supervisor to pass the signal on.
    The shell ends at once, and Python becomes an orphan.
    The supervisor sends SIGTERM to Python, and waits until the script has saved its checkpoint and has ended.

If relaxc itself is killed, the supervisor kills all processes below it.

A terminal, Slurm and systemd signal each process of a job. Such a signal must not be passed on, since a second signal
may end a script at once. So the supervisor blocks all signals. If the signal that relaxc asks it to pass on is also
pending in the supervisor, the sender has signalled the whole job, and the supervisor passes it only to processes in
other process groups. This conclusion must never be wrong, since the command would then get no signal. So a pending
signal expires, and the supervisor renames itself: `pkill -f relaxc` and `pkill python` don't match it.

The supervisor runs this file by its path, and imports only the standard library, so it starts in milliseconds.
"""

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
SIGNALS = (*ENDING_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
"""The signals by which users and job schedulers end a run, or ask it for a checkpoint."""
SECONDS_TO_SIGNAL_JOB = 0.5
"""The seconds that a terminal or a job scheduler may take to signal all processes of a job."""
SECONDS_BEFORE_WAIT_MESSAGE = 5.0
"""After these seconds, the supervisor names the orphans that it waits for."""
PR_SET_PDEATHSIG, PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 1, 15, 36
PROCESS_NAME = b"supervisor"
USAGE_ERROR = 2
COMMAND_HELP = "Write the whole command without quotes, such as: -- torchrun --master-port 29500 train.py"


# --- in the process of relaxc


def supervised(command: Sequence[str]) -> list[str]:
    """Return the arguments that run `command` below a supervisor, which exits with the command's status.

    The caller must start the supervisor as its own child.
    """
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), *command]


@contextmanager
def passing_signals(
    start: Callable[[], list[subprocess.Popen[Any]]], replacements: Mapping[int, int] | None = None
) -> Iterator[tuple[list[subprocess.Popen[Any]], list[int]]]:
    """Start supervisors, and pass the signals of this process on to their commands while the block runs.

    Args:
        start: A function that starts the supervisors with arguments from `supervised`, and returns their processes.
        replacements: Maps a received signal to the signal that is passed on in its place. SIGKILL kills all processes
            of the commands.

    Yields:
        The supervisors, and a list to which each signal is appended when it arrives.
    """
    received: list[int] = []

    def pass_on(number: int, _frame: object) -> None:
        received.append(number)
        for supervisor in supervisors:
            supervisor.send_signal(_request_for((replacements or {}).get(number, number)))

    # The supervisors inherit the blocked signals, so a signal stays pending however slowly they start.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        supervisors = start()
        handlers = {number: signal.signal(number, pass_on) for number in _not_ignored(SIGNALS)}
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        yield supervisors, received
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def kill_command(supervisor: subprocess.Popen[Any]) -> None:
    """Kill all processes of a supervisor's command, so that none of them can react to the end of another one.

    A launcher would report its dead workers, and torch.multiprocessing sends SIGINT to workers whose parent has died.
    So all processes are stopped first, and children are killed before their parents.
    """
    if supervisor.poll() is not None:
        return
    generations = [{supervisor.pid}]
    while children := _children(generations[-1]):
        generations.append(children)
        for pid in children:
            _send(pid, signal.SIGSTOP)
    for pid in chain.from_iterable(reversed(generations[2:])):
        _send(pid, signal.SIGKILL)
    # The supervisor kills its own children, and then waits until all processes are gone.
    supervisor.send_signal(_request_for(signal.SIGKILL))


def end_with_descendants(number: int) -> None:
    """Send a signal to all processes below this one, such as compilers, and then end this process by the signal."""
    descendants: list[int] = []
    parents = {os.getpid()}
    while parents := _children(parents):
        descendants += parents
    signal.signal(number, signal.SIG_DFL)
    for pid in (*descendants, os.getpid()):
        _send(pid, number)


def exit_status(returncode: int) -> int:
    """Return the status that a shell reports: 128 + N for a process that signal N has ended."""
    return returncode if returncode >= 0 else 128 - returncode


def _request_for(number: int) -> int:
    """Return the real-time signal that asks the supervisor to pass on the signal `number`."""
    return signal.SIGRTMIN + number


def _not_ignored(numbers: Sequence[int]) -> list[int]:
    """Leave out the signals that this process ignores, as under nohup. The command then ignores them, too."""
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


# --- in the supervisor


class SignalRequest(NamedTuple):
    """A signal to pass on. `reached_job` says whether its sender has also signalled the other processes of the job."""

    number: int
    reached_job: bool

    def is_new_to(self, pid: int) -> bool:
        """Return whether the process may not have received the signal.

        A signal to the job may miss other process groups.
        """
        return not self.reached_job or os.getpgid(pid) != os.getpgrp()


def supervise(parent: int, command: Sequence[str]) -> int:
    """Run the command until it has ended, and return its exit status. After a signal, also wait for its orphans."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If this signal is ignored, the kernel discards the exit status.
    _rename_process()
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    prctl(PR_SET_PDEATHSIG, _request_for(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != parent:  # The parent has ended before the call of prctl.
        return exit_status(-signal.SIGKILL)
    status, ending = _wait_for_command(_start(command))
    if ending is not None:
        _end_orphans(ending)
    return status


def _rename_process() -> None:
    """Replace the name and the arguments that `ps` shows and `pkill` matches.

    The kernel reads the arguments from the memory of the process, and Python works with a copy of them.
    """
    libc = ctypes.CDLL(None)
    libc.prctl(PR_SET_NAME, PROCESS_NAME, 0, 0, 0)
    arguments = ctypes.c_void_p.in_dll(libc, "program_invocation_name")  # points to argv[0]
    size = sum(len(os.fsencode(word)) + 1 for word in sys.orig_argv)
    ctypes.memmove(arguments, PROCESS_NAME.ljust(size, b"\0"), size)


def _start(command: Sequence[str]) -> int:
    """Start the command, and return its process id.

    Earlier signals are discarded, so that a signal which is pending later was sent while the command existed.
    """
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        os.close(writer)
        os.read(reader, 1)  # returns when the supervisor has closed the pipe
        _execute(command)
    for number in SIGNALS:
        _discard_pending(number)
    os.close(reader)
    os.close(writer)
    return pid


def _execute(command: Sequence[str]) -> NoReturn:
    """Undo the signal settings of Python and of the supervisor, and replace this process by the command."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ, *_not_ignored([signal.SIGINT])):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        os.execvp(command[0], list(command))
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        sys.stderr.write(f"relaxc: can't start {command[0]!r}: {reason}. {COMMAND_HELP}\n")
        sys.exit(USAGE_ERROR)


def _wait_for_command(pid: int) -> tuple[int, SignalRequest | None]:
    """Pass signals on until the command has ended. Return its status, and the last signal that has asked it to end."""
    ending = None
    while pid not in (statuses := _reap()):
        if (request := _next_request()) is not None:
            if request.is_new_to(pid):
                _send(pid, request.number)
            if request.number in (*ENDING_SIGNALS, signal.SIGKILL):
                ending = request
    if ending is None and _children({os.getpid()}):
        ending = _late_request()
    return statuses[pid], ending


def _late_request() -> SignalRequest | None:
    """Return the signal that has ended the command before the parent's request has arrived, if there is one."""
    time.sleep(SECONDS_TO_SIGNAL_JOB)
    for number in _not_ignored(ENDING_SIGNALS):
        reached_job = number in signal.sigpending()
        if _discard_pending(_request_for(number)) or reached_job:
            return SignalRequest(number, reached_job)
    return None


def _end_orphans(request: SignalRequest) -> None:
    """Send the signal to each orphan once, and wait until all have ended.

    The children of an orphan get the signal only when they are orphans themselves. So a script that saves a checkpoint
    keeps its helper processes. There is no time limit, since only the sender knows how long a checkpoint may take.
    """
    signalled: set[int] = set()
    started, has_reported = time.monotonic(), False
    while orphans := _children({os.getpid()}):
        for pid in orphans - signalled:
            if _ignores(pid, request.number):  # A shell's background jobs ignore SIGINT.
                _send(pid, signal.SIGTERM)
            elif request.is_new_to(pid):
                _send(pid, request.number)
        signalled = orphans
        if time.monotonic() - started > SECONDS_BEFORE_WAIT_MESSAGE and not has_reported:
            has_reported = True
            _report_wait(orphans)
        if (later := _next_request()) is not None and not later.reached_job:
            request, signalled = later, set()
        _reap()


def _report_wait(orphans: set[int]) -> None:
    names = ", ".join(f"{pid} ({_status_of(pid).get('Name')})" for pid in sorted(orphans))
    with suppress(OSError):  # The terminal may have been closed.
        sys.stderr.write(f"relaxc: waiting for process {names} to end; `kill -9 {os.getppid()}` ends all at once\n")


def _next_request() -> SignalRequest | None:
    """Wait for a request of the parent.

    Return None as soon as a child has ended, or after `SECONDS_TO_SIGNAL_JOB` seconds. A signal that was pending for
    all these seconds expires, since its sender has not signalled the parent.
    """
    numbers = {_request_for(number): number for number in (*SIGNALS, signal.SIGKILL)}
    pending = signal.sigpending().intersection(SIGNALS)
    arrived = signal.sigtimedwait([signal.SIGCHLD, *numbers], SECONDS_TO_SIGNAL_JOB)
    if arrived is None:
        for expired in pending:
            _discard_pending(expired)
        return None
    if (number := numbers.get(arrived.si_signo)) is None:
        return None
    if number != signal.SIGKILL:
        time.sleep(SECONDS_TO_SIGNAL_JOB)
        # `timeout` signals relaxc and then the whole job, so relaxc may send the same request twice.
        _discard_pending(arrived.si_signo)
    return SignalRequest(number, reached_job=_discard_pending(number))


def _discard_pending(number: int) -> bool:
    """Discard a blocked signal, and return whether it was pending."""
    was_pending = False
    while signal.sigtimedwait([number], 0) is not None:
        was_pending = True
    return was_pending


def _send(pid: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # The process may belong to another user, as under sudo.
        os.kill(pid, number)


def _reap() -> dict[int, int]:
    """Return the exit status of each child that has ended since the last call."""
    statuses = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            statuses[ended[0]] = exit_status(os.waitstatus_to_exitcode(ended[1]))
    return statuses


def _children(parents: set[int]) -> set[int]:
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
    return {pid for pid in pids if int(_status_of(pid).get("PPid", "0")) in parents}


def _ignores(pid: int, number: int) -> bool:
    return bool(int(_status_of(pid).get("SigIgn", "0"), 16) >> (number - 1) & 1)


def _status_of(pid: int) -> dict[str, str]:
    """Return the fields of /proc/PID/status, or no fields if the process has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


if __name__ == "__main__":
    sys.exit(supervise(int(sys.argv[1]), sys.argv[2:]))
