"""The model's profile and the network, for all commands that predict an iteration."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from relaxc.cli import spec_commands
from relaxc.errors import ModelError, UsageError

if TYPE_CHECKING:
    from rich.console import Console

    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile

WIDE = 160
"""Columns of output that goes to a file or another program."""


def profile_of(model: str, sample: str, shards: int = 1) -> Profile:
    """Load the model in the option `model`, and measure it on `sample`. Raises UsageError, ModelError (RX04)."""
    from relaxc.cli.model_option import load_model
    from relaxc.planner.profile.measure import profile_model
    from relaxc.planner.profile.profile import with_shards
    from relaxc.planner.profile.sample import parse_sample

    return with_shards(profile_model(load_model(model), parse_sample(sample)), shards)


def require_full_nodes(network: Network, workers: int) -> None:
    """Raises ModelError (RX0442) if the workers don't fill the nodes of the network."""
    if workers % network.per_machine:
        problem = f"{workers} workers don't fill nodes of {network.per_machine}"
        raise ModelError("RX0442", problem, "give a multiple of per_machine")


def console() -> Console:
    from rich.console import Console

    return Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else WIDE)


def write(*files: tuple[Path, str]) -> None:
    """Write each text to its path. Raises UsageError if one can't be written; usually none is written then."""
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
        reasons.append("times of the model are estimates from its operations and bytes, not measured")
    if profile.trace_failure:
        reasons.append(f"the weights are taken in the order of registration, since {profile.trace_failure}")
    if profile.late_gradients:
        reasons.append("the model is compiled as a whole, so gradients come at the end of backward: nothing overlaps")
    return reasons
