"""Parses `--model`, `--network` and related options, for the commands that trace a model or predict a step time."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from relaxc.base.user_code import describe, import_object
from relaxc.cli import spec_commands
from relaxc.errors import BuildError, ModelError, UsageError

if TYPE_CHECKING:
    from rich.console import Console
    from torch import nn

    from relaxc.model.profile.profile import Profile
    from relaxc.predict.network import Network

WIDE = 160
"""Columns of output that goes to a file or another program."""


def load_model(option: str) -> nn.Module:
    """Import the object in `option`, and call it if it is not a model itself.

    Raises UsageError for another form of `option`, BuildError (RX0502) without torch, and ModelError (RX0420) if the
    user's code fails, with its line, or returns something else than a model.
    """
    module_name, colon, name = option.partition(":")
    if not colon or not module_name or not name:
        raise UsageError(f"--model takes package.module:factory, but got {option!r}")
    try:
        import torch
    except ImportError as error:
        raise BuildError("RX0502", "torch is not installed", "pip install torch, or compile without --model") from error
    try:
        found = import_object(option)
        is_factory = callable(found) and not isinstance(found, torch.nn.Module)  # a model can be called, too
        model = found() if is_factory else found
    except (Exception, SystemExit) as error:
        help = "see that it can be imported and called without arguments"
        raise ModelError("RX0420", f"{option} failed: {describe(error)}", help) from error
    if not isinstance(model, torch.nn.Module):
        message = f"{option} gives a {type(model).__name__}, not a torch.nn.Module"
        raise ModelError("RX0420", message, "return the model")
    return model


def profile_of(model: str, sample: str, shards: int = 1) -> Profile:
    """Load the model in the option `model`, and measure it on `sample`. Raises UsageError, ModelError (RX04)."""
    from relaxc.model.profile.measure import parse_sample, profile_model
    from relaxc.model.profile.profile import with_shards

    return with_shards(profile_model(load_model(model), parse_sample(sample)), shards)


def count_replicas(workers: int, shards: int) -> int:
    """Return how many replicas `--workers` processes hold. Raises ModelError (RX0442) if a replica is incomplete."""
    if workers % shards:
        problem = f"{workers} workers don't fill replicas of {shards} shards"
        help = "--workers counts the processes on all hosts, so give a multiple of --shards"
        raise ModelError("RX0442", problem, help)
    return workers // shards


def replicas_on(network: Network, workers: int, shards: int = 1) -> tuple[int, Network]:
    """Return the replicas that `--workers` processes hold, and the network with `per_machine` counted in replicas.

    The planner counts replicas, while the options count processes. Without `per_machine`, a host has one replica.

    Raises:
        ModelError: (RX0442) The processes don't fill the hosts, or a host doesn't hold whole replicas.
    """
    per_machine = shards if network.per_machine == 1 else network.per_machine
    replicas = count_replicas(workers, shards)
    if workers % per_machine:
        problem = f"{workers} workers don't fill hosts of {per_machine}"
        raise ModelError("RX0442", problem, "give a multiple of per_machine")
    return replicas, with_hosts_of(network, per_machine, shards)


def with_hosts_of(network: Network, processes: int, shards: int) -> Network:
    """Return the network whose hosts each have `processes`. Raises ModelError (RX0442) if they split a replica."""
    if processes % shards:
        problem = f"hosts of {processes} processes don't hold whole replicas of {shards} shards"
        help = "a prediction needs each replica within a host, so give a per_machine that the shards divide"
        raise ModelError("RX0442", problem, help)
    return replace(network, per_machine=processes // shards)


def console() -> Console:
    from rich.console import Console

    return Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else WIDE)


def write(*files: tuple[Path, str]) -> None:
    """Write each text to its path. Raises UsageError if this fails; all paths are checked before any is written."""
    for path, _ in files:
        if path.is_dir():
            raise UsageError(f"can't write {str(path)!r}: it is a folder")
        if not path.parent.is_dir():
            raise UsageError(f"can't write {str(path)!r}: there is no folder {str(path.parent)!r}")
    for path, text in files:
        try:
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            raise spec_commands.unwritable(path, error) from error


def notes(profile: Profile) -> list[str]:
    """Reasons why the predicted times may be wrong."""
    reasons = []
    if profile.estimated:
        reasons.append(
            "times of the model are estimates from its operations and bytes, not measured: they assume a CPU"
        )
    if profile.trace_failure:
        reasons.append(f"the weights are taken in the order of registration, since {profile.trace_failure}")
    if profile.late_gradients:
        reasons.append("the model is compiled as a whole, so gradients come at the end of backward: nothing overlaps")
    return reasons
