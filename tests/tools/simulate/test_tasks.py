"""Tasks of users: ordinary models train as under DDP, and an invalid task gets an error."""

import copy
import json
import random
import re
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from families import FAMILIES
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import relaxc
from relaxc.cli import main
from relaxc.compiler import pipeline
from relaxc.errors import UsageError
from relaxc.tools.simulate.simulation import Simulation
from relaxc.tools.simulate.task import load_task

WORKERS, ITERATIONS = 2, 7


def simulated(task: relaxc.SimulationTask, spec: str = "allreduce", iterations: int = ITERATIONS) -> Simulation:
    simulation = Simulation(task, WORKERS, iterations)
    list(simulation.run(pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(spec), {})).program))
    return simulation


def regression(model: nn.Module, dtype: torch.dtype = torch.float32) -> relaxc.SimulationTask:
    """Return a task whose epochs have three batches."""
    x, y = torch.randn(WORKERS, 12, 4, dtype=dtype), torch.randn(WORKERS, 12, 1, dtype=dtype)
    return relaxc.SimulationTask(
        model=model.to(dtype),
        batches=lambda rank: DataLoader(TensorDataset(x[rank], y[rank]), batch_size=4),
        loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
        evaluate=lambda model: nn.functional.mse_loss(model(x[0]), y[0]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5),
    )


def trained_as_by_ddp(task: relaxc.SimulationTask) -> nn.Module:
    """Return the model of rank 0, after steps with the mean of the workers' gradients."""
    models = [copy.deepcopy(task.model) for _ in range(WORKERS)]
    optimizers = [task.optimizer(model) for model in models]
    for iteration in range(ITERATIONS):
        for rank, model in enumerate(models):
            model.zero_grad()
            task.loss(model, list(task.batches(rank))[iteration % 3]).backward()
        for copies in zip(*(model.parameters() for model in models), strict=True):
            if copies[0].grad is not None:
                mean = sum(each.grad for each in copies) / WORKERS
                for each in copies:
                    each.grad = mean.clone()
        for optimizer in optimizers:
            optimizer.step()
    return models[0]


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.float64, 1e-12), (torch.bfloat16, 0.05)]
)
def test_a_model_with_buffers_and_tied_frozen_and_unused_parameters_trains_as_under_ddp(
    dtype: torch.dtype, tolerance: float
) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1))
    model[2].weight = model[0].weight
    model[4].bias.requires_grad_(False)
    model.unused = nn.Parameter(torch.ones(3))
    task = regression(model, dtype)
    initial = copy.deepcopy(model.state_dict())
    simulation = simulated(task)
    expected = task.evaluate(trained_as_by_ddp(task).eval()).item()
    assert simulation.evaluate(simulation.average_weights()) == pytest.approx(expected, rel=tolerance)
    torch.testing.assert_close(model.state_dict(), initial, rtol=0, atol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_converges_on_a_task_that_needs_communication(family: str) -> None:
    """Each worker sees only half of the features. Without communication, the loss stays above 25 % of its first value."""
    torch.manual_seed(0)
    x, teacher = torch.randn(64, 4), torch.ones(4, 1)

    def loss(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(model(inputs), inputs @ teacher)

    task = relaxc.SimulationTask(
        model=nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 1, bias=False)),
        batches=lambda rank: DataLoader(x * (torch.arange(4) % WORKERS == rank), batch_size=16),
        loss=loss,
        evaluate=lambda model: loss(model, x),
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.03),
    )
    simulation = simulated(task, FAMILIES[family], iterations=100)
    assert simulation.evaluate(simulation.average_weights()) < 0.01 * task.evaluate(task.model)


def test_each_worker_and_iteration_has_its_own_random_numbers_which_are_equal_for_all_specs() -> None:
    def drawn(spec: str) -> list[float]:
        numbers: list[float] = []

        def loss(model: nn.Module, batch: Any) -> torch.Tensor:
            numbers.append(torch.rand(()).item() + np.random.rand() + random.random())  # noqa: NPY002
            return model(batch[0]).sum()

        simulated(replace(regression(nn.Linear(4, 1)), loss=loss), spec)
        return sorted(numbers)

    assert drawn("allreduce") == drawn("adpsgd")
    assert len(set(drawn("allreduce"))) == WORKERS * ITERATIONS


def test_an_evaluation_does_not_change_the_training() -> None:
    task = regression(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1)))
    simulation = Simulation(task, WORKERS, ITERATIONS)
    for _ in simulation.run(pipeline.to_checked(pipeline.to_spec(pipeline.read_spec("local_sgd"), {})).program):
        simulation.evaluate(simulation.average_weights())
    assert all(map(np.array_equal, simulation.weights, simulated(task, "local_sgd").weights, strict=True))


def test_the_copies_train_in_training_mode_and_keep_the_weights_and_attributes_of_the_model() -> None:
    model = nn.utils.spectral_norm(nn.Linear(4, 1)).eval()
    model.bias.no_decay = True

    def optimizer(own: nn.Module) -> torch.optim.Optimizer:
        assert own.bias.no_decay and torch.equal(own.bias, model.bias)
        return torch.optim.SGD(own.parameters())

    task = replace(regression(model), optimizer=optimizer, loss=lambda own, batch: own(batch[0]).sum() / own.training)
    simulation = simulated(task)
    assert np.isfinite(simulation.evaluate(simulation.average_weights()))


def test_a_frozen_submodule_stays_in_evaluation_mode() -> None:
    model = nn.Sequential(nn.BatchNorm1d(4).eval().requires_grad_(False), nn.Linear(4, 1))
    simulation = simulated(replace(regression(model), evaluate=lambda own: own[0].num_batches_tracked))
    assert simulation.evaluate(simulation.average_weights()) == 0


def test_a_model_may_store_results_of_its_forward_pass() -> None:
    def loss(model: nn.Module, batch: Any) -> torch.Tensor:
        output = model(batch[0])
        model.auxiliary = {"balance": output.mean(), "policy": torch.distributions.Normal(output, 1)}
        model.register_buffer("last", output)
        return output.square().mean()

    simulation = simulated(replace(regression(nn.Linear(4, 1)), loss=loss))
    assert np.isfinite(simulation.evaluate(simulation.average_weights()))


def test_an_optimizer_without_a_rate_is_refused_even_with_the_option_lr(capsys: pytest.CaptureFixture[str]) -> None:
    change = "given['optimizer'] = lambda own: torch.optim.SGD([{'params': own.parameters(), 'lr': None}])"
    assert status(change, "--lr=0.1") == 1
    assert "give the optimizer a number as its learning rate" in capsys.readouterr().err


def test_an_evaluation_that_ignores_its_model_is_pointed_out(capsys: pytest.CaptureFixture[str]) -> None:
    assert status("given['evaluate'] = lambda own: model.bias") == 0
    assert "that `evaluate` uses its argument" in capsys.readouterr().out


def test_the_weights_of_the_text_task_have_roles() -> None:
    parameters = Simulation(load_task("text", 2, 0), 2, 1).parameters
    assert [p.name for p in parameters if "embedding" in p.roles] == ["embed.weight", "position.weight"]


MODULE = """
import torch, relaxc
from torch.optim.lr_scheduler import StepLR
model = torch.nn.Linear(3, 1)
def task(workers):
    given = dict(
        model=model,
        batches=lambda rank: [torch.ones(3)],
        loss=lambda model, batch: model(batch).square().sum(),
        evaluate=lambda model: model(torch.ones(3)).square(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1),
    )
    CHANGE
    return relaxc.SimulationTask(**given)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "mine", raising=False)


def status(change: str = "pass", *options: str) -> int:
    Path("mine.py").write_text(MODULE.replace("CHANGE", change))
    return main.status(["simulate", "allreduce", "--task=mine:task", "--workers=2", "--iterations=9", *options])


def test_a_task_from_a_file_of_the_user_trains_from_the_same_weights_with_each_spec() -> None:
    assert status("pass", "--against=local_sgd", "--output=out.json") == 0
    one, other = ([loss for _, loss, _ in c["seeds"][0]] for c in json.loads(Path("out.json").read_text())["curves"])
    assert one[0] == other[0] > 100 * one[-1]


@pytest.mark.parametrize(
    ("change", "code", "said"),
    [
        ("raise RuntimeError('no data')", "RX0451", r"RuntimeError: no data \(.*mine.py:13\)"),
        ("raise SystemExit(0)", "RX0451", "mine:task failed: SystemExit"),
        ("del given['loss']", "RX0451", "missing 1 required keyword-only argument: 'loss'"),
        ("return model", "RX0452", "mine:task returned an object of type Linear"),
        ("given['model'] = torch.nn.Linear", "RX0452", "`model` is an instance of `type`"),
        ("given['max_grad_norm'] = -1", "RX0452", "`max_grad_norm` is -1"),
        ("model.requires_grad_(False)", "RX0402", "no parameter that requires a gradient"),
        ("model.rows = (row for row in range(3))", "RX0451", "copying the task's model failed"),
        ("model.tied = [model.weight.t()]", "RX0452", "stores a view of a parameter"),
        ("given['batches'] = [torch.ones(3)]", "RX0451", "`batches` failed: TypeError"),
        ("given['batches'] = lambda rank: [torch.ones(3)] * rank", "RX0452", "no batch for rank 0"),
        ("given['loss'] = lambda own, batch: own(batch) * batch", "RX0451", "`loss` failed: .* only for scalar"),
        ("given['loss'] = lambda own, batch: model(batch)", "RX0452", "doesn't depend on the worker's model"),
        ("given['evaluate'] = lambda own: 'low'", "RX0451", "`evaluate` failed: ValueError"),
        ("given['schedule'] = lambda iteration: 1", "RX0451", "`schedule` failed: TypeError"),
        ("given['optimizer'] = lambda own: torch.optim.SGD(model.parameters())", "RX0452", "no optimizer for weight"),
        ("given['optimizer'] = lambda own: torch.optim.LBFGS(own.parameters())", "RX0451", "a step of .* failed"),
        (
            "given['optimizer'] = lambda m: StepLR(torch.optim.SGD(m.parameters()), 1).optimizer",
            "RX0452",
            "has a learning-rate scheduler",
        ),
    ],
)
def test_invalid_tasks(change: str, code: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(change) == 1
    error = capsys.readouterr().err
    assert f"error[{code}]: " in error and re.search(said, error) and "\n  = help: " in error


def test_invalid_task_names() -> None:
    with pytest.raises(UsageError, match="text, quadratic"):
        load_task("txt", 2, 0)


def test_a_role_that_no_weight_has_gets_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    spec = "relax gradients for embedding\nrelax gradients"
    assert main.status(["simulate", spec, "--task", "quadratic", "--workers", "2", "--iterations", "2"]) == 0
    assert "`relax gradients for embedding` applies to no weight of the task" in capsys.readouterr().err
