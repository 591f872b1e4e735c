"""`relaxc run`: runs a command in whose processes DistributedDataParallel exchanges as a spec says."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from relaxc import plan_builder
from relaxc.build import cache
from relaxc.build.cache import on_stderr
from relaxc.build.kernels import Targets
from relaxc.build.plan_directory import is_plan, read_plan
from relaxc.cli import spec_commands
from relaxc.errors import RelaxError, UsageError
from relaxc.planner import inquiry, ladder
from relaxc.resources import PACKAGE, PLAN_SPEC
from relaxc.run_environment import ATTACH, MARKER, SHARDS, SOURCE, SPEC, UP_TO

STARTUP = PACKAGE / "ddp" / "startup"
"""The folder with the sitecustomize.py that replaces torch's class."""

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""The signals by which users and job schedulers end a run, or ask it for a checkpoint."""

COMMAND_HELP = "Write the whole command without quotes, such as: -- torchrun --nproc-per-node 4 train.py"

NOTHING_ATTACHED = (
    "relaxc: no process on this machine has trained with the spec\n"
    "  = help: unless the workers ran on other machines, the spec had no effect. Start several workers, for example "
    "with torchrun, and let the command keep PYTHONPATH. `relaxc run` reaches only forward passes through "
    "DistributedDataParallel, or through a model of fully_shard that has replicas, in a script that names "
    "no spec itself.\n"
)

SAME_SIGNAL = 0.5
"""The seconds that a terminal or a job scheduler may take to signal all processes of a job."""

WITNESS = """import os, signal
while number := os.read(0, 1): os.write(1, b"y" if signal.sigtimedwait(number, 0) else b"n")"""


def run(
    spec: str | None,
    up_to: str | None,
    settings: dict[str, str],
    command: list[str],
    shards: str,
    **attach_arguments: object,
) -> int:
    """Compile the spec, run the command, and return its exit status. The other options are for attach.

    Without a spec, the workers choose the plan among the rungs up to `up_to`.

    Raises:
        UsageError: The command can't be started.
        SpecError: The spec has a mistake.
        BuildError: (RX05) The plan can't be built or read.
    """
    environment = {name: value for name, value in os.environ.items() if name not in (SPEC, SOURCE, UP_TO)}
    if spec is not None and up_to is not None:
        raise UsageError("--spec names the plan, and --up-to limits the run's own choice of a plan: give one of them")
    if up_to is not None:
        environment[UP_TO] = up_to
    if spec is not None:
        plan = _plan_folder(spec, settings)
        environment |= {SPEC: str(plan), SOURCE: (plan / PLAN_SPEC).read_text()}
    elif settings:
        raise UsageError("--set changes a param of a spec, so it needs --spec")
    with tempfile.TemporaryDirectory(prefix="relaxc-run-") as folder:
        marker = Path(folder, "nothing-attached")
        marker.touch()
        search_path = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
        own = {"PYTHONPATH": search_path, MARKER: str(marker), ATTACH: json.dumps(attach_arguments), SHARDS: shards}
        status = _run(command, environment | own)
        if status == 0 and marker.exists() and not _only_submits_job(command):
            sys.stderr.write(NOTHING_ATTACHED)
    return status


def _plan_folder(spec: str, settings: dict[str, str]) -> Path:
    if is_plan(spec) and not settings:
        read_plan(Path(spec))
        return Path(spec).resolve()
    source = spec_commands.read_spec(spec)
    built = plan_builder.compile_plan(source, settings, spec_commands.name_of(source), warn=spec_commands.show).folder
    # `built` is not a plan that `relaxc.load` takes: the workers would compile its spec a second time.
    entry = cache.get_or_build(
        "runs",
        built.name,
        lambda folder: plan_builder.deliver(built, folder / "plan"),
        what="the plan",
        report=on_stderr,
    )
    return (entry / "plan").resolve()


def answer_inquiry(parent: int) -> None:
    """Answer the question of a worker on standard input, and compile the rung that its run is going to switch to.

    The process of an `Inquiry` runs this function. When `parent` has ended, the process kills itself and its compilers.
    """

    def end_with_parent() -> None:
        while os.getppid() == parent:
            time.sleep(0.5)
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=end_with_parent, daemon=True).start()
    question = msgspec.json.decode(sys.stdin.buffer.read(), type=inquiry.Question)
    answer = inquiry.answer(question)
    if question.rung not in (None, answer.rung):
        source = spec_commands.read_spec(ladder.shipped().specs[answer.rung])
        targets = Targets(architectures=question.architectures)
        try:
            built = plan_builder.compile_plan(source, {}, Path(source.name).name, targets=targets)
            answer = msgspec.structs.replace(answer, folder=str(built.folder))
        except RelaxError as error:
            answer = msgspec.structs.replace(answer, error=f"its kernels can't be built: {error.message}")
    print(msgspec.json.encode(answer).decode())


def _only_submits_job(command: list[str]) -> bool:
    """Whether the workers start after the command has ended, or on other machines, so that the marker says nothing."""
    name = Path(command[0]).name
    return name in ("sbatch", "ray") or (name == "srun" and "SLURMD_NODENAME" not in os.environ)


class _Witness(subprocess.Popen[bytes]):
    """A second child process, which shows whether a signal was sent to the whole job or only to `relaxc run`.

    A terminal, Slurm and systemd signal each process of a job, so the command gets the signal too. Such a signal must
    not be passed on, since a second signal may end a script at once. The witness has the command as its arguments, so
    `pkill -f` signals the witness exactly if it signals the command.
    """

    def __init__(self, command: list[str]) -> None:
        # The witness inherits the blocked signals. They stay pending until it is asked, however late it starts or runs.
        mask, pipe = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS), subprocess.PIPE
        try:
            super().__init__([sys.executable, "-I", "-S", "-c", WITNESS, *command], bufsize=0, stdin=pipe, stdout=pipe)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def gets(self, number: int) -> bool:
        """Whether the witness also gets the signal that this process has just got."""
        assert self.stdin is not None and self.stdout is not None
        time.sleep(SAME_SIGNAL)
        with suppress(BrokenPipeError):
            self.stdin.write(bytes([number]))
        return self.stdout.read(1) == b"y"


def _run(command: list[str], environment: Mapping[str, str]) -> int:
    """Run the command as a child, and pass signals on to it. After an exec, no process could check the marker."""
    process: subprocess.Popen[bytes] | None = None
    early: list[int] = []
    queued: list[int] = []

    def pass_on(number: int, _frame: object) -> None:
        if process is None:
            early.append(number)
            return
        queued.append(number)
        if len(queued) > 1:  # This call has interrupted another call, which passes the signal on.
            return
        while queued:
            with suppress(ProcessLookupError):  # A command in a process group of its own may have missed the signal.
                if os.getpgid(process.pid) != os.getpgrp() or not witness.gets(queued[0]):
                    process.send_signal(queued[0])
            del queued[0]

    with _Witness(command) as witness:
        # A signal that is ignored, as under nohup, gets no handler: the command then ignores it, too.
        handlers = {n: signal.signal(n, pass_on) for n in SIGNALS if signal.getsignal(n) != signal.SIG_IGN}
        try:
            process = subprocess.Popen(command, env=environment, close_fds=False)
            for number in early:
                process.send_signal(number)
            status = process.wait()
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            raise UsageError(f"can't start {command[0]!r}: {reason}. {COMMAND_HELP}") from error
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
    return status if status >= 0 else 128 - status
