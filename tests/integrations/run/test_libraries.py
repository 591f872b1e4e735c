"""Unchanged scripts train, save and resume under `relaxc run`, with the checkpoints of their own library."""

import importlib.util
import os
import re
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import pytest
from cases import round_robin
from folders import DDP_SCRIPTS
from library_runs import train_and_resume
from torchrun import GPT2, on_two_workers, output_of, start

pytestmark = pytest.mark.slow

IMPORTS = {"transformers": "transformers.trainer", "accelerate": "accelerate", "lightning": "lightning", "peft": "peft"}


@pytest.mark.parametrize(
    ("library", "spec"),
    [*round_robin(IMPORTS, ["late_updates"]), *round_robin(IMPORTS, [None, "four_bits"]), ("transformers", "powersgd")],
)
def test_a_library_trains_evaluates_saves_and_resumes(library: str, spec: str | None, tmp_path: Path) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    train_and_resume(library, spec, tmp_path, [GPT2, IMPORTS[library]])


def test_one_worker_resumes_what_two_have_saved(tmp_path: Path) -> None:
    def run(workers: int) -> str:
        command = on_two_workers(DDP_SCRIPTS / "streams.py")
        with chdir(tmp_path), patch.dict(os.environ, WORKERS=str(workers)):
            return output_of(start("-m", "relaxc", "run", "--spec", "late_updates", "--", *command))

    outputs = run(2), run(2), run(1)
    assert "step 20: the plan resumes from each rank's own state" in outputs[1]
    assert "step 40: the plan resumes from the loaded state" in outputs[2]
    first, second, third = ([float(x) for x in re.findall(r"^loss (\S+)$", text, re.MULTILINE)] for text in outputs)
    assert first[0] > second[0] > third[0] > third[-1]
