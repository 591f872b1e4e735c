"""Runs the scripts of tests/support/scripts/deepspeed/ with DeepSpeed, on 2 hosts of 2 ranks."""

import os
from contextlib import AbstractContextManager
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from folders import DEEPSPEED_SCRIPTS, ROOT
from launches import launch

DEEPSPEED = ROOT / "build" / "deepspeed"
IMPORTS = {
    "engines": "shims",
    "autotuned": "shims,simulated_link",
    "roles": "shims,transformers.modeling_utils",
    "libraries": "shims,transformers.trainer,transformers.models.llama.modeling_llama,peft",
}


def with_deepspeed() -> AbstractContextManager[Any]:
    """Let the processes that start within the block import DeepSpeed."""
    assert DEEPSPEED.is_dir(), "`make set-up` installs DeepSpeed"
    return patch.dict(
        os.environ, PYTHONPATH=os.pathsep.join([os.environ["PYTHONPATH"], str(DEEPSPEED), str(DEEPSPEED_SCRIPTS)])
    )


@cache
def run(
    options: str | None, *cases: str, script: str = "engines", network: str = "", folder: Path | None = None
) -> dict[str, Any]:
    """Return the result of each case, with the `log` before it and the whole `output`. Without `options`, relaxc has no part."""
    imports = "torch._dynamo" if "TEST_GPU" in os.environ else IMPORTS[script]  # A fork after DeepSpeed can't use CUDA.
    with with_deepspeed():
        return launch(options, imports, DEEPSPEED_SCRIPTS / f"{script}.py", cases, network, folder)


def assert_same_training(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 1e-5) -> None:
    """Compare the gradients' norms and the weights of two runs, and the weights of all ranks of the first run."""
    assert found["norms"] == pytest.approx(expected["norms"], rel=tolerance), found["log"]
    assert found["weights"] == pytest.approx(expected["weights"], rel=tolerance, abs=tolerance)
    assert found["are_equal"]
