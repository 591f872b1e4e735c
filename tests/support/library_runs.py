"""Runs the unchanged scripts of Trainer, accelerate and Lightning in tests/support/scripts/ddp/libraries.py."""

import json
import os
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import pytest
from folders import DDP_SCRIPTS
from torchrun import on_two_workers, output_of, start

NOISE = 0.01
"""The relative difference of the held-out loss that local steps or a resume from rank 0's state may cause."""


def train_and_resume(library: str, spec: str | None, folder: Path, imports: Sequence[str] = ()) -> str:
    """Check that the script learns under `relaxc run`, with `spec` or without one, and resumes to the same loss.

    Return its output.
    """
    command = on_two_workers(DDP_SCRIPTS / "libraries.py", *imports)
    with chdir(folder), patch.dict(os.environ, LIBRARY=library):
        output = output_of(start("-m", "relaxc", "run", *(["--spec", spec] if spec else []), "--", *command))
    losses, of_rank_1 = (json.loads((folder / f"rank{rank}.json").read_text()) for rank in range(2))
    assert losses == pytest.approx(of_rank_1, rel=NOISE if spec == "late_updates" else 0, abs=0)
    assert losses["uninterrupted"] < losses["untrained"] - 0.07, losses
    assert losses["resumed"] == pytest.approx(losses["uninterrupted"], rel=NOISE), losses
    assert output.count("step 15: the plan resumes from the loaded state") == bool(spec), output
    assert "starts anew" not in output and "no effect" not in output, output
    return output
