"""The built-in tasks, tasks of users, and the errors for invalid ones."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from relaxc.cli import main
from relaxc.errors import ModelError, UsageError
from relaxc.tools.simulate.quadratic import Quadratic
from relaxc.tools.simulate.tasks import load_task


def test_batched_gradients_equal_those_of_each_worker() -> None:
    task = load_task("quadratic", 3, 5)
    draw = np.random.default_rng(0)
    weights = [draw.normal(size=(3, p.elements)).astype(np.float32) for p in task.parameters]
    at_once = task.gradients(2, weights)
    for worker in range(3):
        alone = task.gradient(worker, 2, [rows[worker] for rows in weights])
        for rows, row in zip(at_once, alone, strict=True):
            np.testing.assert_allclose(rows[worker], row, rtol=1e-5, atol=1e-6)


def test_the_text_task_has_other_batches_for_each_worker_and_iteration() -> None:
    task = load_task("text", 2, 0)
    first, again, *others = (task.gradient(*at, task.initial)[-1] for at in [(0, 0), (0, 0), (1, 0), (0, 1)])
    assert np.array_equal(first, again) and not any(np.allclose(first, other) for other in others)


def test_the_weights_of_the_text_task_have_roles() -> None:
    embeddings = [p.name for p in load_task("text", 2, 0).parameters if "embedding" in p.roles]
    assert embeddings == ["embed.weight", "position.weight"]


def test_a_task_trains_with_adamw_a_schedule_and_clipping_by_default() -> None:
    task = load_task("text", 2, 0)
    matrix = next(p for p in task.parameters if len(p.shape) == 2)
    assert task.optimizer(None).number(0, matrix, "weight_decay") == 0.1 and task.max_norm == 1
    assert [task.rate_factor(n, 100) for n in (0, 9, 55, 100)] == pytest.approx([0.1, 1, 0.525, 0.05])


def test_the_quadratic_has_its_declared_minimum() -> None:
    task = Quadratic(4, 3)
    x = {"x": np.tile(task.minimum.astype(np.float32), (4, 1))}
    assert np.abs(task.gradients(0, x)["x"].mean(axis=0)).max() < 1e-6
    assert task.loss({"x": task.minimum}) == 0 and task.loss(dict(task.weights())) > 0


MODULE = """
import numpy as np
class Task:
    def __init__(self, workers, seed): pass
    def weights(self): return {"w": np.zeros(3, np.float32)}
    def gradient(self, worker, iteration, weights): return {"w": weights["w"] - worker}
    def loss(self, weights): return float((weights["w"] ** 2).sum())
class Raises(Task):
    def __init__(self, workers, seed):
        raise RuntimeError("no data")
class Lossless:
    def __init__(self, workers, seed): pass
    def weights(self): return {}
    def gradient(self, worker, iteration, weights): return {}
class Empty(Task):
    def weights(self): return {}
class Whole(Task):
    def weights(self): return {"w": np.zeros(3, np.int64)}
class Misshapen(Task):
    def gradient(self, worker, iteration, weights): return {"w": np.zeros(4)}
class Absent(Task):
    def gradient(self, worker, iteration, weights): return {}
class Fails(Task):
    def gradient(self, worker, iteration, weights):
        return weights["v"]
class Wordy(Task):
    def loss(self, weights): return "low"
class Leaves(Task):
    def loss(self, weights): raise SystemExit(0)
class WithoutOptimizer(Task):
    def optimizer(self, parameters): return None
class NegativeClip(Task):
    clip = -1
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / "tasks_of_a_user.py").write_text(MODULE)
    monkeypatch.syspath_prepend(str(tmp_path))
    return "tasks_of_a_user"


def test_a_task_of_a_user(module: str) -> None:
    task = load_task(f"{module}:Task", 2, 0)
    assert [(p.name, p.shape, p.dtype) for p in task.parameters] == [("w", (3,), "f32")]
    (grads,) = task.gradients(0, [np.ones((2, 3), np.float32)])
    assert grads.tolist() == [[1, 1, 1], [0, 0, 0]]
    assert task.loss([np.full(3, 2.0)]) == 12.0


@pytest.mark.parametrize(
    ("name", "code", "said"),
    [
        ("Raises", "RX0451", r"RuntimeError: no data \(.*tasks_of_a_user.py:10\)"),
        ("Nothing", "RX0451", "has no attribute 'Nothing'"),
        ("Lossless", "RX0451", r"without loss\(\)"),
        ("Empty", "RX0452", "has no weights"),
        ("Whole", "RX0452", "w of .* is of int64"),
    ],
)
def test_invalid_tasks(module: str, name: str, code: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status(["simulate", "allreduce", "--task", f"{module}:{name}", "--workers", "2"]) == 1
    error = capsys.readouterr().err
    assert f"error[{code}]: " in error and re.search(said, error) and "\n  = help: " in error


@pytest.mark.parametrize(
    ("name", "code", "said"),
    [
        ("Misshapen", "RX0452", r"no gradient of w, but one of shape \(4,\)"),
        ("Absent", "RX0452", "no gradient of w, but none"),
        ("Fails", "RX0451", r"KeyError: 'v' \(.*tasks_of_a_user.py:25\)"),
    ],
)
def test_invalid_gradients(module: str, name: str, code: str, said: str) -> None:
    task = load_task(f"{module}:{name}", 2, 0)
    with pytest.raises(ModelError, match=said) as caught:
        task.gradients(0, [np.zeros((2, 3), np.float32)])
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("name", "code", "said"),
    [("Wordy", "RX0452", "gave a str, not a number"), ("Leaves", "RX0451", "loss of .* failed: SystemExit")],
)
def test_invalid_losses(module: str, name: str, code: str, said: str) -> None:
    with pytest.raises(ModelError, match=said) as caught:
        load_task(f"{module}:{name}", 2, 0).loss([np.zeros(3, np.float32)])
    assert caught.value.code == code


def test_invalid_training_settings(module: str) -> None:
    with pytest.raises(ModelError, match=r"RX0452.*no optimizer for w"):
        load_task(f"{module}:WithoutOptimizer", 2, 0).optimizer(None)
    with pytest.raises(ModelError, match=r"RX0452.*clip of .* is -1"):
        _ = load_task(f"{module}:NegativeClip", 2, 0).max_norm


def test_invalid_task_names() -> None:
    with pytest.raises(UsageError, match="text, quadratic"):
        load_task("txt", 2, 0)


def test_a_role_that_no_weight_has_gets_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    spec = "relax gradients for embedding\nrelax gradients"
    assert main.status(["simulate", spec, "--task", "quadratic", "--workers", "2", "--iterations", "2"]) == 0
    assert "`relax gradients for embedding` governs no weight of the task" in capsys.readouterr().err
