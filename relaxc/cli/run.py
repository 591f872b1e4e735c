"""`relaxc run`: runs a command in whose processes DistributedDataParallel exchanges as a spec says."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from relaxc import plan_builder
from relaxc.build import cache
from relaxc.build.plan_directory import is_plan, read_plan
from relaxc.build.progress import on_stderr
from relaxc.cli import spec_commands
from relaxc.errors import UsageError
from relaxc.resources import PACKAGE
from relaxc.run_environment import ATTACH, MARKER, SPEC

STARTUP = PACKAGE / "ddp" / "startup"
"""The folder with the sitecustomize.py that replaces torch's class."""

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""The signals by which users and job schedulers end a run, or ask it for a checkpoint."""

COMMAND_HELP = "Write the whole command without quotes, such as: -- torchrun --nproc-per-node 4 train.py"

NOTHING_WRAPPED = (
    "relaxc: the spec had no effect: no process on this machine wrapped a model in DistributedDataParallel with it\n"
    "  = help: start several workers, for example with torchrun, and let the command keep PYTHONPATH. `relaxc run` "
    "doesn't reach fully_shard, FSDP or DeepSpeed, nor a script that names a spec itself.\n"
)


def run(spec: str, settings: dict[str, str], command: list[str], transport: str, offload: bool) -> int:
    """Compile the spec, run the command, and return its exit status. `transport` and `offload` are for attach.

    Raises:
        UsageError: The command can't be started.
        SpecError: The spec has a mistake.
        BuildError: (RX05) The plan can't be built or read.
    """
    plan = _plan_folder(spec, settings)
    with tempfile.TemporaryDirectory(prefix="relaxc-run-") as folder:
        marker = Path(folder, "nothing-wrapped")
        marker.touch()
        search_path = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
        own = {SPEC: str(plan), MARKER: str(marker), ATTACH: json.dumps({"transport": transport, "offload": offload})}
        status = _run(command, {**os.environ, "PYTHONPATH": search_path, **own})
        if status == 0 and marker.exists():
            sys.stderr.write(NOTHING_WRAPPED)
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


def _run(command: list[str], environment: Mapping[str, str]) -> int:
    """Run the command as a child, and pass signals on to it. With exec, nobody would be left to check the marker."""
    process: subprocess.Popen[bytes] | None = None
    early: list[int] = []

    def pass_on(number: int, _frame: object) -> None:
        if process is None:
            early.append(number)
        elif number != signal.SIGINT or not _is_in_foreground():  # The terminal sends Ctrl-C to the command, too.
            process.send_signal(number)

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


def _is_in_foreground() -> bool:
    return any(_foreground_group(stream) == os.getpgrp() for stream in (0, 1, 2))


def _foreground_group(stream: int) -> int | None:
    try:
        return os.tcgetpgrp(stream)
    except OSError:  # the stream is not this process's terminal
        return None
