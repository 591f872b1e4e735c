"""The Trainer of transformers on GPUs, with bf16, NCCL, evaluation and a checkpoint."""

from __future__ import annotations

import json
from typing import Any

import gpu
import pytest
from torchrun import ROOT, torchrun


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """The results of each worker. Each worker imports transformers itself, since a fork after that can't use CUDA."""
    gpu.needs_devices(2)
    folder, specs = tmp_path_factory.mktemp("trainer"), [f"{name}={spec}" for name, spec in gpu.FAMILIES.items()]
    torchrun(ROOT / "tests" / "support" / "library_loops.py", "transformers", str(folder), *specs)
    return [json.loads((folder / f"rank{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.parametrize("family", gpu.FAMILIES)
def test_the_trainer_trains_evaluates_saves_and_resumes(results: list[dict[str, Any]], family: str) -> None:
    workers = [worker[family] for worker in results]
    for worker in workers:
        assert worker["transport"] == ("gloo" if family == "asynchronous" else "nccl")
        assert worker["resumes"] or family == "asynchronous", "a resumed run ends with other weights"
        assert worker["after"] < worker["before"]
        assert (worker["dtypes"], worker["iterations"], worker["same_at_end"]) == (["torch.bfloat16"], 6, True)
    assert workers[0]["after"] == workers[1]["after"], "the evaluation uses the average of the workers"
