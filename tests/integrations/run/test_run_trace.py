"""Under `relaxc run`, the trace of an ordinary script succeeds, and finds an output layer that is registered first."""

from pathlib import Path

import pytest
from folders import DDP_SCRIPTS
from ordinary_models import MODELS
from torchrun import GPT2, on_two_workers, output_of, start

pytestmark = pytest.mark.slow

SPEC = "relax gradients for output\nrelax gradients"
TRACED = "the buckets follow the FX graph"


def run(script: str, module: str) -> str:
    Path("output.relax").write_text(SPEC)
    command = on_two_workers(DDP_SCRIPTS / script, module)
    return output_of(start("-m", "relaxc", "run", "--spec", "output.relax", "--", *command))


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_ordinary_models_are_traced() -> None:
    output = run("ordinary.py", GPT2)
    assert output.count(TRACED) == len(MODELS) and "guess" not in output, output
    assert all(f"{name}: ['{head}.weight']" in output for name, (_, _, head) in MODELS.items()), output


def test_a_lightning_module_with_metrics_is_traced_and_counts_each_batch_once() -> None:
    output = run("with_metrics.py", "lightning")
    assert TRACED in output and "guess" not in output and "48 rows, 3 steps, ['head.weight']" in output, output
