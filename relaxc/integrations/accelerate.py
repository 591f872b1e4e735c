"""A plan in a loop of Hugging Face accelerate."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from accelerate import Accelerator, DistributedType
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.optim import Optimizer

import relaxc
from relaxc.integrations.training_run import TrainingRun, refuse_sharding

SHARDING_TYPES = (DistributedType.FSDP, DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM)


def prepare(
    accelerator: Accelerator, model: nn.Module, optimizer: Optimizer, plan: relaxc.Plan | str | Path | None = None,
    **arguments: Any,
) -> tuple[nn.Module, AcceleratedOptimizer, relaxc.AttachedPlan]:  # fmt: skip
    """Prepare a model and its optimizer as `accelerator.prepare` does, with a plan instead of DistributedDataParallel.

    Mixed precision, `accumulate()`, `save_state()` and `load_state()` of the accelerator work as usual, and `log()`
    adds the plan's metrics. All workers must call this function.

    Args:
        accelerator: The accelerator of the script.
        model: The bare model.
        optimizer: The optimizer of the model.
        plan: A plan, or a spec in any form that `relaxc.compile` takes. By default the run chooses its plan.
        **arguments: Keyword arguments of `Plan.attach`, such as `timeout`.

    Returns:
        The prepared model, the prepared optimizer, and the attached plan.

    Raises:
        ModelError: (RX0484) The model is sharded, or `membership` is given. `Plan.attach` raises further errors.

    Example:
        >>> from accelerate import Accelerator
        >>> model, optimizer, relaxed = prepare(Accelerator(cpu=True), model, optimizer, "quickstart", timeout=600)
    """
    run = TrainingRun("accelerate", plan, arguments)
    prepared = wrap_model(accelerator, model, run)
    relaxed = run.attach([optimizer], accelerator.scaler)
    _AcceleratorHooks(accelerator, run)
    return prepared, accelerator.prepare(optimizer), relaxed


def wrap_model(accelerator: Accelerator, model: nn.Module, run: TrainingRun) -> nn.Module:
    """Do the work of `accelerator.prepare_model`, with relaxc's wrapper in the place of torch's."""
    if accelerator.distributed_type in SHARDING_TYPES:
        refuse_sharding("accelerate or Trainer")
    # In evaluation mode accelerate applies mixed precision, but doesn't wrap the model in DistributedDataParallel.
    prepared = accelerator.prepare_model(model, evaluation_mode=True)
    if accelerator.ddp_handler is None:
        return run.wrap(prepared)
    wrapped = run.wrap(prepared, **accelerator.ddp_handler.to_kwargs())
    accelerator.ddp_handler.register_comm_hook(wrapped)  # the wrapper warns that the spec replaces the hook
    return wrapped


class _AcceleratorHooks:
    """Adds the plan's state to the accelerator's checkpoints, and the plan's metrics to its logs.

    A hook saves the state, because with `register_for_checkpointing` accelerate would refuse a checkpoint of DDP. The
    state must be loaded at the end of `load_state`, where accelerate has no hook, so `load_state` is wrapped.
    """

    def __init__(self, accelerator: Accelerator, run: TrainingRun) -> None:
        self._run, self._folder = run, ""
        self._load_state, self._log = accelerator.load_state, accelerator.log
        position = len(accelerator._models) - 1  # noqa: SLF001 - the place of the model in a checkpoint
        self._name = f"relaxc{position}" if position else "relaxc"
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note_folder)
        accelerator.load_state, accelerator.log = self.load_state, self.log

    def _save(self, _models: Any, _weights: Any, folder: str) -> None:
        self._run.save(Path(folder, self._name))

    def _note_folder(self, _models: Any, folder: str) -> None:
        self._folder = folder

    def load_state(self, *args: Any, **options: Any) -> Any:
        result = self._load_state(*args, **options)
        if self._run.is_training:
            self._run.load(Path(self._folder, self._name))
        return result

    def log(self, values: dict[str, Any], *args: Any, **options: Any) -> None:
        self._log(self._run.metrics() | values, *args, **options)
