"""Changes to models and optimizers before and after attach either work as without relaxc or are reported."""

from pathlib import Path
from typing import Any

import loops
import pytest
import torch
from log_lines import warned
from pool import Pool
from torch import nn

import relaxc
from relaxc.errors import ExchangeError, ModelError

GRADIENTS = "relax gradients"
LOCAL = "relax with local_sgd { period = 2 }"


class Wrapper(torch.optim.Optimizer):
    """Like the wrapper of Hugging Face accelerate, it doesn't call the constructor of its base class."""

    def __init__(self, inner: torch.optim.Optimizer, name: str) -> None:
        setattr(self, name, inner)

    param_groups = property(lambda self: vars(self)["optimizer"].param_groups)  # type: ignore[assignment]


def wrapped(_rank: int, _workers: int) -> None:
    model = loops.mlp()
    inner = loops.sgd(model)
    relaxed = loops.plan(GRADIENTS).attach(model, Wrapper(inner, "optimizer"))
    assert relaxed._worker.training.optimizers == (inner,)
    relaxed.detach()
    with pytest.raises(ExchangeError, match="RX0607: Wrapper wraps an optimizer"):
        loops.plan(GRADIENTS).attach(model, Wrapper(inner, "inner"))
    assert not model._forward_pre_hooks


def test_a_wrapped_optimizer_is_unwrapped(pool: Pool) -> None:
    pool.run(wrapped, 2)


def expanded(_rank: int, _workers: int) -> None:
    model = loops.mlp()
    model.register_buffer("scale", torch.ones(1).expand(4))
    with pytest.raises(ModelError, match="RX0408: buffer scale overlaps itself"):
        loops.plan(GRADIENTS).attach(model, loops.sgd(model))
    assert not model._forward_pre_hooks


def test_an_expanded_buffer_is_named(pool: Pool) -> None:
    pool.run(expanded, 2)


def other_default_device(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    torch.set_default_device("meta")  # stands for a GPU: relaxc's own messages must stay on the CPU
    try:
        relaxed = loops.plan("relax with choco").attach(model, optimizer)
        with torch.device("cpu"):
            loops.step(model, optimizer, rank, 0)
        with relaxed.consensus():
            assert all(p.device.type == "cpu" for p in model.parameters())
        relaxed.load_state_dict(relaxed.state_dict())
        relaxed.detach()
    finally:
        torch.set_default_device(None)


def test_the_default_device_of_torch_has_no_effect(pool: Pool) -> None:
    pool.run(other_default_device, 2)


def grown_buffer(rank: int, workers: int) -> None:
    model = loops.mlp()
    model.register_buffer("positions", torch.arange(2.0 + 3 * rank))
    model.register_buffer("mean", torch.full((2,), float(rank)))
    model.positions = torch.arange(2.0)
    optimizer = loops.sgd(model)
    relaxed = loops.plan(GRADIENTS).attach(model, optimizer)
    model.positions, model.mean = torch.arange(2.0 + 3 * rank), torch.full((2,), float(rank))
    with warned("buffer positions differs between workers"), relaxed.consensus():
        assert len(model.positions) == 2 + 3 * rank and float(model.mean[0]) == (workers - 1) / 2
    relaxed.detach()


def test_buffers_of_different_lengths_stay_as_they_are(pool: Pool) -> None:
    pool.run(grown_buffer, 2)


def sharded_optimizer(rank: int, _workers: int) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer  # a slow import, which only this test needs

    model = loops.mlp()
    optimizer = ZeroRedundancyOptimizer(model.parameters(), optimizer_class=torch.optim.SGD, lr=0.1)
    with pytest.raises(ModelError, match="RX0419: ZeroRedundancyOptimizer exchanges weights itself"):
        loops.plan(LOCAL).attach(model, optimizer)
    relaxed = loops.plan(loops.CODED).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    relaxed.detach()


def test_an_optimizer_that_communicates_needs_equal_gradients(pool: Pool) -> None:
    pool.run(sharded_optimizer, 2)


def new_head(model: Any) -> None:
    model[2] = nn.Linear(model[2].in_features, model[2].out_features)


def weight_norm(model: Any) -> None:
    nn.utils.parametrizations.weight_norm(model[2])


def assigned(model: Any) -> None:
    model.load_state_dict({name: value.clone() for name, value in model.state_dict().items()}, assign=True)


def replaced(rank: int, _workers: int, change: Any) -> None:
    model = loops.mlp()
    relaxed = loops.plan(GRADIENTS).attach(model, loops.sgd(model))
    change(model)
    with pytest.raises(ModelError, match=r"RX0413: .* was replaced after training began"):
        loops.step(model, loops.sgd(model), rank, 0)
    relaxed.detach()


@pytest.mark.parametrize("change", [new_head, weight_norm, assigned], ids=lambda change: change.__name__)
def test_replaced_parameters_are_noticed(change: Any, pool: Pool) -> None:
    pool.run(replaced, 2, change)


def computed_weights(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(GRADIENTS).attach(model, optimizer)
    scaled = {name: 2 * p for name, p in model.named_parameters()}
    inputs, _ = loops.batch(rank, 0)
    torch.func.functional_call(model, scaled, (inputs,)).sum().backward()
    optimizer.step()
    relaxed.detach()


def test_functional_call_with_computed_weights(pool: Pool) -> None:
    pool.run(computed_weights, 2)


def new_optimizer(rank: int, _workers: int) -> None:
    model = loops.mlp()
    relaxed = loops.plan(GRADIENTS).attach(model, loops.sgd(model))
    loops.step(model, loops.sgd(model), rank, 0)  # as with DistributedDataParallel
    relaxed.detach()
    relaxed = loops.plan(LOCAL).attach(model, loops.sgd(model))
    with pytest.raises(ModelError, match="RX0432: SGD updates parameters for which the plan follows another"):
        loops.step(model, loops.sgd(model), rank, 0)
    relaxed.detach()
    loops.step(model, loops.sgd(model), rank, 0)


def test_another_optimizer_than_the_attached_one(pool: Pool) -> None:
    pool.run(new_optimizer, 2)


def of_another_model(_rank: int, _workers: int) -> None:
    with pytest.raises(ModelError, match="RX0429: SGD has no parameter that the model trains"):
        loops.plan(GRADIENTS).attach(loops.mlp(), loops.sgd(loops.mlp()))


def test_an_optimizer_of_another_model(pool: Pool) -> None:
    pool.run(of_another_model, 2)


def different_settings(rank: int, _workers: int) -> None:
    model = loops.mlp()
    with pytest.raises(ExchangeError, match=r"RX0601: .* setting of an optimizer: rank 0 has lr = 0.1,.* lr = 0.2,"):
        loops.plan(GRADIENTS).attach(model, torch.optim.SGD(model.parameters(), lr=0.1 + 0.1 * rank))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loops.step(model, optimizer, rank, 0)
    with pytest.raises(ExchangeError, match=r"RX0601: the workers differ in state of an optimizer: .* momentum_buffer"):
        loops.plan(GRADIENTS).attach(model, optimizer)


def test_settings_and_states_of_optimizers_are_compared(pool: Pool) -> None:
    pool.run(different_settings, 2)


def renamed(rank: int, _workers: int, folder: str) -> None:
    path = Path(folder) / f"spec{rank}.relax"
    path.write_text(GRADIENTS)
    model = loops.mlp()
    relaxc.compile(path).attach(model, loops.sgd(model)).detach()


def test_equal_plans_may_have_different_names(pool: Pool, tmp_path: Path) -> None:
    pool.run(renamed, 2, str(tmp_path))


def with_foreign_parameters(rank: int, _workers: int, wraps_both: bool) -> list[str]:
    models: list[nn.Module] = [loops.mlp(), loops.mlp(1)]
    optimizer = torch.optim.SGD([p for model in models for p in model.parameters()], lr=0.1)
    wrappers = [relaxc.DistributedDataParallel(model, spec=GRADIENTS) for model in models[: 1 + wraps_both]]
    with warned() as lines:
        for t in range(2):
            for model in [*wrappers, *models[len(wrappers) :]]:
                loops.backward(model, rank, t)
            optimizer.step()
    for wrapper in wrappers:
        wrapper.detach()
    return [line for line in lines if "outside of the model" in line]


@pytest.mark.parametrize("wraps_both", [False, True])
def test_parameters_of_another_model_are_named_once_unless_it_is_wrapped(pool: Pool, wraps_both: bool) -> None:
    assert list(map(len, pool.run(with_foreign_parameters, 2, wraps_both))) == [0 if wraps_both else 1, 0]


class Container(torch.optim.Optimizer):
    """Steps one optimizer for the matrices and one for the other parameters."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        super().__init__(parameters, {})
        self.parts = [torch.optim.SGD([p for p in parameters if p.ndim == n], lr=0.1) for n in (1, 2)]

    def step(self) -> None:
        for part in self.parts:
            part.step()


def nested(rank: int, _workers: int) -> list[torch.Tensor]:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec="relax with local_sgd { period = 4 }", advise=False)
    optimizer = Container(list(model.parameters()))
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    model.detach()
    return loops.weights(model)


def test_an_optimizer_may_step_other_optimizers(pool: Pool) -> None:
    first, second = pool.run(nested, 2)
    assert all(map(torch.equal, first, second, strict=True))


def own_scheduler(rank: int, _workers: int) -> str:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(GRADIENTS).attach(model, optimizer)
    for t in range(99):
        if t == 50 and rank == 1:
            optimizer.param_groups[0]["lr"] *= 0.5
        loops.step(model, optimizer, rank, t)
    with pytest.raises(ExchangeError) as refused:
        loops.step(model, optimizer, rank, 99)
    relaxed.detach()
    return str(refused.value)


def test_a_learning_rate_that_one_worker_changes_is_noticed(pool: Pool) -> None:
    for message in pool.run(own_scheduler, 2):
        assert "RX0605: the optimizers differ after iteration 100: rank 0 has lr = 0.1" in message, message
        assert "rank 1 has lr = 0.05" in message and "ReduceLROnPlateau" in message


def with_own_plateau(rank: int, _workers: int, spec: str, factor: float) -> list[str]:
    """Only the loss of rank 1 stops falling."""
    model = loops.mlp()
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer := loops.sgd(model), factor=factor, patience=0)
    relaxed = loops.plan(spec).attach(model, optimizer, check_every=4)
    with warned() as texts:
        for t in range(16):
            loops.step(model, optimizer, rank, t)
            scheduler.step(1.0 if (rank, t) == (1, 1) else 1 / (1 + t))
    relaxed.detach()
    return [text for text in texts if "learning rates" in text]


@pytest.mark.parametrize("spec", [LOCAL, "relax with dpsgd"])
def test_learning_rates_of_local_steps_that_come_to_differ_get_one_warning(pool: Pool, spec: str) -> None:
    (text,), others = pool.run(with_own_plateau, 2, spec, 0.5)
    assert "worker 1 has 0.05, and worker 0 has 0.1" in text and "ReduceLROnPlateau" in text and not others
    assert pool.run(with_own_plateau, 2, spec, 0.99) == [[], []], "a scheduler may lag behind by a skipped step"


def without_biases(_rank: int, _workers: int) -> list[list[str]]:
    model = nn.Linear(4, 4, bias=False)
    messages = []
    for selector in ("ndim < 2", "output and rows >= 256", '"head"', "bias"):
        with warned() as caught:
            loops.plan(f"relax gradients for {selector}\n{GRADIENTS}").attach(model, loops.sgd(model)).detach()
        messages.append(caught)
    return messages


def warnings_of_two_bits(_rank: int, _workers: int) -> list[str]:
    with warned() as caught:
        loops.attach("two_bits", loops.mlp()).detach()
    return caught


def test_a_spec_of_the_library_may_have_a_statement_for_a_missing_role(pool: Pool) -> None:
    assert pool.run(warnings_of_two_bits, 2) == [[], []]


def test_a_statement_for_a_name_or_a_role_that_no_parameter_has(pool: Pool) -> None:
    by_shape, by_role_and_shape, by_name, by_role = pool.run(without_biases, 2)[0]
    assert by_shape == by_role_and_shape == []
    assert by_name == ['`relax gradients for "head"` applies to no parameter of this model']
    assert by_role == ["`relax gradients for bias` applies to no parameter of this model"]
