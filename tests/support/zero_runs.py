"""Runs the scripts of tests/product/zero_scripts/ with DeepSpeed, on 2 hosts of 2 ranks."""

from __future__ import annotations

import json
import os
import re
import sys
from contextlib import AbstractContextManager, chdir
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from torchrun import ROOT, output_of, start

from relaxc.tools.hosts.hosts import Link, Unavailable, linked_hosts

DEEPSPEED = ROOT / "build" / "deepspeed"
SCRIPTS = ROOT / "tests" / "product" / "zero_scripts"
LAUNCH = ROOT / "tests" / "product" / "fsdp_scripts" / "launch.py"
IMPORTS = {
    "engines": "shims",
    "choice": "shims,simulated_link",
    "libraries": "shims,transformers.trainer,transformers.models.llama.modeling_llama,peft",
}


def with_deepspeed() -> AbstractContextManager[Any]:
    """Let the processes that start within the block import DeepSpeed."""
    assert DEEPSPEED.is_dir(), "`make set-up` installs DeepSpeed"
    return patch.dict(os.environ, PYTHONPATH=os.pathsep.join([os.environ["PYTHONPATH"], str(DEEPSPEED), str(SCRIPTS)]))


@cache
def run(
    options: str | None, *cases: str, script: str = "engines", network: str = "", folder: Path | None = None
) -> dict[str, Any]:
    """Return the result of each case, with the `log` before it and the whole `output`. Without `options`, relaxc has no part."""
    imports = "torch._dynamo" if "TEST_GPU" in os.environ else IMPORTS[script]  # A fork after DeepSpeed can't use CUDA.
    command = [str(LAUNCH), imports, str(SCRIPTS / f"{script}.py"), *cases]
    if options is not None:
        command = ["-m", "relaxc", "run", *options.split(), "--", sys.executable, *command]
    if network:
        try:
            with linked_hosts(2, Link(1000)):
                pass
        except Unavailable as error:
            pytest.skip(f"hosts cannot be made here: {error}")
        command = ["-m", "relaxc", "hosts", "--hosts", "2", "--network", network, "--", sys.executable, *command]
    with TemporaryDirectory() as temporary, chdir(folder or temporary), with_deepspeed():
        return results_in(output_of(start(*command)))


def results_in(output: str) -> dict[str, Any]:
    found = re.findall(r"(.*?)^case (\w+) ([^\n]*)$", output, re.MULTILINE | re.DOTALL)
    assert found, output
    return {name: {**json.loads(result), "log": log, "output": output} for log, name, result in found}


def assert_same_training(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 1e-5) -> None:
    """Compare the gradients' norms and the weights of two runs, and the weights of all ranks of the first run."""
    assert found["norms"] == pytest.approx(expected["norms"], rel=tolerance), found["log"]
    assert found["weights"] == pytest.approx(expected["weights"], rel=tolerance, abs=tolerance)
    assert found["are_equal"]
