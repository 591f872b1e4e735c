"""A plan that carries the runtime runs where there is no compiler, and where lark and jinja2 are absent."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG

from relaxc.cli.main import status

pytestmark = pytest.mark.slow

TRAIN = """
import importlib.abc, sys

class Absent(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] in ("lark", "jinja2"):
            raise ImportError(f"no {name} here")

sys.meta_path.insert(0, Absent())
import torch, torch.distributed as dist, relaxc
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}", rank=0, world_size=1)
model = torch.nn.Linear(70, 30)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
relaxed = relaxc.load(sys.argv[1]).attach(model, optimizer)
model(torch.ones(1, 70)).sum().backward()
exact = torch.ones(30, 70)
assert torch.equal(model.weight.grad, exact), "a constant block is exact in minmax"
relaxed.detach()
assert not {"lark", "jinja2"} & set(sys.modules)
"""


def compiled(folder: Path, *options: str) -> Path:
    """A plan directory, made with this host's compiler."""
    spec = folder / "spec.relax"
    spec.write_text("relax gradients { compress = 8bit }")
    assert status(["compile", str(spec), "-o", str(folder / "plan"), *options]) == 0
    return folder / "plan"


def train_without_compiler(plan: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run TRAIN where the PATH is empty and so are the build cache and its fallback in the temporary folder."""
    (folder / "empty").mkdir()
    environment = {**os.environ, "PATH": str(folder / "empty"), "RELAXC_CACHE": str(folder / "cache"),
                   "TMPDIR": str(folder)}  # fmt: skip
    environment.pop("CXX", None)
    command = [sys.executable, "-c", TRAIN, str(plan), str(folder / "store")]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG, check=False)


def test_a_carried_plan_needs_no_compiler(tmp_path: Path) -> None:
    done = train_without_compiler(compiled(tmp_path, "--carry-runtime"), tmp_path)
    assert done.returncode == 0, done.stderr
    assert not (tmp_path / "cache" / "runtime").exists(), "the plan must run without a build"


def test_a_plan_without_the_runtime_says_what_is_missing(tmp_path: Path) -> None:
    done = train_without_compiler(compiled(tmp_path), tmp_path)
    assert done.returncode != 0
    assert "RX0501" in done.stderr
