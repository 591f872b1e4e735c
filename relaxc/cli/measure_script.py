"""Launches a training script for `relaxc predict`, and terminates it after its first steps.

relaxc/integrations/run/recorder.py profiles the steps inside the script's processes.
"""

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from relaxc.base.run_environment import PREDICT
from relaxc.base.supervisor import exit_status, kill_command, passing_signals, supervised
from relaxc.cli.run import command_environment, only_submits_job
from relaxc.errors import ModelError, UsageError
from relaxc.predict.script_profile import STEPS, ScriptProfile

POLL_SECONDS = 0.1


def measure_script(command: list[str], variables: Mapping[str, str]) -> tuple[ScriptProfile | None, int]:
    """Measure the first steps of `command`. `variables` are added to its environment.

    Returns:
        The measurement, and the command's exit status. The measurement is None if a signal has ended the command early.

    Raises:
        UsageError: The command would start the script on other hosts.
        ModelError: (RX0491) The script can't be measured, or `relaxc run` would have no effect on it.
    """
    if only_submits_job(command):
        raise UsageError(f"`relaxc predict` measures on this host, so put it into the job of {command[0]}")
    sys.stderr.write(f"relaxc: measuring the first {STEPS} steps of the optimizer, and then ending the command\n")
    measured, status = _run_until_final(command, command_environment(variables))
    if measured is not None and measured.profile is None:
        raise _failure(measured, status)
    return measured, status


def _run_until_final(command: list[str], environment: Mapping[str, str]) -> tuple[ScriptProfile | None, int]:
    """Run the command until it has reported a profile or a refusal, or until it ends."""
    with tempfile.TemporaryDirectory(prefix="relaxc-run-") as folder:
        path = Path(folder, "profile.json")
        ScriptProfile().write(path)

        def start() -> list[subprocess.Popen[bytes]]:
            return [subprocess.Popen(supervised(command), env={**environment, PREDICT: str(path)}, close_fds=False)]

        with passing_signals(start) as ([supervisor], signals):
            while supervisor.poll() is None and not ScriptProfile.read(path).is_final:
                with suppress(subprocess.TimeoutExpired):
                    supervisor.wait(POLL_SECONDS)
            kill_command(supervisor)  # On any signal but SIGKILL, frameworks save a checkpoint or print a traceback.
            status = exit_status(supervisor.wait())
        measured = ScriptProfile.read(path)
    return None if signals and not measured.is_final else measured, status


def _failure(measured: ScriptProfile, status: int) -> ModelError:
    if measured.refusal:
        return ModelError("RX0491", measured.refusal, measured.remedy)
    if status:
        message = f"the command has failed with the status {status}, after {measured.steps} of {STEPS} steps"
        return ModelError("RX0491", message, "check that the command trains on this host without `relaxc predict`")
    if measured.steps:
        message = f"the command has ended after {measured.steps} of the {STEPS} steps that a prediction needs"
        return ModelError("RX0491", message, f"let the script train for at least {STEPS} steps")
    return ModelError(
        "RX0491",
        "the command has ended, and no torch.optim.Optimizer has made a step after a backward pass",
        "give a command that trains on this host and keeps PYTHONPATH, such as torchrun or python",
    )
