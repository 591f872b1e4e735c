"""A plan in the Trainer of Hugging Face transformers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import transformers
from torch import nn

import relaxc
from relaxc.errors import ModelError
from relaxc.integrations.accelerate import wrap_model
from relaxc.integrations.training_run import TrainingRun, take_attach_arguments
from relaxc.log import logger


class RelaxTrainer(transformers.Trainer):
    """A Trainer whose workers exchange as a plan says, in place of DistributedDataParallel.

    To use it with a subclass, such as Seq2SeqTrainer, name both: `class MyTrainer(RelaxTrainer, Seq2SeqTrainer)`.

    During `train()`, evaluations and saved models use the spec's result, or else the average of all workers. The logs
    have the plan's metrics. Checkpoints have a folder for each worker, which `resume_from_checkpoint` reads. After
    `train()` all workers have the same model, and the plan is detached.

    Args:
        *args: The positional arguments of Trainer.
        plan: A plan, or a spec in any form that `relaxc.compile` takes. By default the run chooses its plan.
        **options: The keyword arguments of Trainer and of `Plan.attach`.

    Raises:
        ModelError: (RX0484) `membership` is given. `train()` raises it for FSDP and DeepSpeed.

    Example:
        >>> arguments = transformers.TrainingArguments("result", use_cpu=True)
        >>> trainer = RelaxTrainer(model, arguments, plan="quickstart", timeout=600)
    """

    def __init__(self, *args: Any, plan: relaxc.Plan | str | Path | None = None, **options: Any) -> None:
        self._run = TrainingRun("Trainer", plan, take_attach_arguments(options))
        super().__init__(*args, **options)
        if self._run.exchanges_seldom and self.args.average_tokens_across_devices:
            self.args.average_tokens_across_devices = False
            if self.args.process_index == 0:
                logger.info("average_tokens_across_devices is turned off, since it waits for all workers in each step")

    @property
    def relaxed(self) -> relaxc.AttachedPlan | None:
        """The plan that `train()` has attached. After `train()` it is detached, and still has its `stats()`."""
        return self._run.relaxed

    def train(self, *args: Any, **options: Any) -> Any:
        result = super().train(*args, **options)
        self._run.finish()
        return result

    def _wrap_model(self, model: nn.Module, training: bool = True, *args: Any, **options: Any) -> nn.Module:
        """Called in each `train()`, when the model and the optimizer are final."""
        wrapped: nn.Module = super()._wrap_model(model, training, *args, **options)
        if not training:
            return wrapped
        if wrapped is not self._run.model:
            wrapped = wrap_model(self.accelerator, wrapped, self._run)
        self._run.attach([self.optimizer], self.accelerator.scaler)
        return wrapped

    def get_batch_samples(self, *args: Any, **options: Any) -> Any:
        if not self._run.is_training:
            raise ModelError(
                "RX0484", f"{type(self).__name__} trains without its plan",
                "name RelaxTrainer as the first base class, and call its `_wrap_model` from yours",
            )  # fmt: skip
        return super().get_batch_samples(*args, **options)

    def log(self, logs: dict[str, float], *args: Any, **options: Any) -> None:
        if "loss" in logs:
            logs.update(self._run.metrics())
        super().log(logs, *args, **options)

    def evaluation_loop(self, *args: Any, **options: Any) -> Any:
        with self._run.evaluation():
            return super().evaluation_loop(*args, **options)

    def save_model(self, *args: Any, **options: Any) -> None:
        with self._run.average():
            super().save_model(*args, **options)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self._run.save(Path(output_dir, "relaxc"))

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            self._run.load(Path(checkpoint, "relaxc"))
