"""`relaxc run --predict`: measures a few steps of a script on this host, and predicts them on several hosts.

relaxc/integrations/run/ measures the steps in the processes of the command.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from math import prod
from pathlib import Path

from relaxc.base.run_environment import PREDICT
from relaxc.base.supervisor import exit_status, kill_command, passing_signals, supervised
from relaxc.cli import model_options
from relaxc.cli.tune import print_paragraph
from relaxc.errors import ModelError
from relaxc.model.profile.profile import Profile, with_shards
from relaxc.predict.network import BITS, LinearCost
from relaxc.predict.network_text import describe_network, parse_measures, parse_network
from relaxc.predict.ranking import Target, rank
from relaxc.predict.script_profile import STEPS, ScriptProfile
from relaxc.predict.verdict import Verdict

POLL_SECONDS = 0.1
COPY_RATE = 100e9
"""The bits per second between a GPU and the CPU, for workers that offload."""


def predict_run(
    network: str,
    hosts: int,
    shards: str,
    offload: bool,
    command: list[str],
    environment: Mapping[str, str],
) -> int:
    """Measure the command, end it, and print the prediction for `hosts` hosts. Return the exit status.

    Raises:
        ModelError: RX0440 if `network` is wrong, RX0442 if the shards don't fit a host, and RX0491 if the script
            can't be measured, or `relaxc run` would have no effect on it.
    """
    link = parse_network(network)  # Mistakes are reported before the script starts.
    if offload and link.offload is None:
        link = replace(link, offload=LinearCost(0.0, BITS / COPY_RATE))
    sys.stderr.write(f"relaxc: measuring the first {STEPS} steps of the optimizer, and then ending the command\n")
    measured, status = _measure(command, environment)
    if measured is None:
        return status
    if measured.profile is None:
        raise _failure(measured, status)
    per_machine = int(parse_measures(network).get("per_machine", measured.processes))
    profile, options = measured.profile, ["--offload"] if offload else []
    if measured.has_one_replica:
        profile = with_shards(profile, int(shards) if shards.isdecimal() else per_machine)
        options += [] if measured.mesh_remedy else ["--shards", shards or "host"]
    replica_network = model_options.with_hosts_of(link, per_machine, profile.shards)
    ranking = rank(Target(profile, replica_network, hosts * replica_network.per_machine)).repeated(measured.exchanges)
    verdict = Verdict(ranking, measured, tuple(options))
    print("\n")  # The script's last line may be unfinished, as with a progress bar.
    print_paragraph(verdict.answer())
    print("", *verdict.table(), "", sep="\n")
    basis = _basis(measured, profile, describe_network(replace(link, per_machine=per_machine)))
    print_paragraph(" ".join([*verdict.notes(), *basis]))
    return 0


def _measure(command: list[str], environment: Mapping[str, str]) -> tuple[ScriptProfile | None, int]:
    """Run the command until its measurement is final, or until it ends. Return the measurement and the exit status.

    The measurement is None if a signal has ended the command early.
    """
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
        return ModelError("RX0491", message, "see that the command trains on this host without `relaxc run`")
    if measured.steps:
        message = f"the command has ended after {measured.steps} of the {STEPS} steps that a prediction needs"
        return ModelError("RX0491", message, f"let the script train for at least {STEPS} steps")
    return ModelError(
        "RX0491",
        "the command has ended, and no torch.optim.Optimizer has made a step after a backward pass",
        "give a command that trains on this host and keeps PYTHONPATH, such as torchrun or python",
    )


def _basis(measured: ScriptProfile, profile: Profile, network: str) -> Iterator[str]:
    """Yield the sentences that say what was measured, and what the prediction assumes."""
    processes = "1 process" if measured.processes == 1 else f"{measured.processes} processes"
    elements = sum(prod(parameter.shape) for parameter in profile.parameters)
    yield f"Measured: {elements:,} trained parameters, {processes} on {profile.device}."
    if measured.exchanges > 1:
        yield f"A step exchanges the gradients {measured.exchanges:.3g} times."
    yield f"Assumed: {network}, and the same batch for each process."
