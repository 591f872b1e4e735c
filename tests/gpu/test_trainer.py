"""The Trainer of transformers on GPUs under `relaxc run`, with bf16, NCCL, evaluation and a checkpoint."""

from __future__ import annotations

from pathlib import Path

import gpu
import pytest
from library_runs import train_and_resume


@pytest.mark.parametrize("spec", ["four_bits", "late_updates"])
def test_the_trainer_trains_evaluates_saves_and_resumes(spec: str, tmp_path: Path) -> None:
    """Each worker imports transformers itself, since a fork after that can't use CUDA."""
    gpu.needs_devices(2)
    output = train_and_resume("transformers", spec, tmp_path)
    assert spec != "four_bits" or "on 2 workers over nccl" in output.lower(), output
