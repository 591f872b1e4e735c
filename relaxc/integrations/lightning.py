"""A plan in the Trainer of Lightning."""

from __future__ import annotations

from contextlib import ExitStack
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

import relaxc
from relaxc.integrations.training_run import TrainingRun, remove_worker, take_attach_arguments


class RelaxStrategy(DDPStrategy):
    """The strategy `ddp`, with a plan instead of DistributedDataParallel.

    Validation and checkpoints use the spec's result, or else the average of all workers, and so does the model after
    `fit`. Checkpoints have a folder for each worker, which `fit(ckpt_path=...)` reads. The loggers get the metrics.

    Args:
        plan: A plan, or a spec in any form that `relaxc.compile` takes. By default the run chooses its plan.
        **options: The keyword arguments of DDPStrategy and of `Plan.attach`. `timeout` applies to both.

    Raises:
        ModelError: (RX0484) `membership` is given. `fit` raises it for a sharded model.

    Example:
        >>> trainer = lightning.Trainer(devices=2, accelerator="cpu", strategy=RelaxStrategy("quickstart"))
    """

    def __init__(self, plan: relaxc.Plan | str | Path | None = None, **options: Any) -> None:
        arguments = take_attach_arguments(options)
        if (timeout := arguments.get("timeout")) is not None:
            options["timeout"] = timeout if isinstance(timeout, timedelta) else timedelta(seconds=timeout)
        super().__init__(**options)
        self._run = TrainingRun("Lightning", plan, arguments)
        self._validation = ExitStack()
        self._logged_step = 0

    @property
    def relaxed(self) -> relaxc.AttachedPlan | None:
        """The plan that `fit` has attached. After `fit` it is detached, and still has its `stats()`."""
        return self._run.relaxed

    def _setup_model(self, model: nn.Module) -> relaxc.DistributedDataParallel:
        return self._run.wrap(model, device_ids=self.determine_ddp_device_ids(), **self._ddp_kwargs)

    def setup_optimizers(self, trainer: lightning.Trainer) -> None:
        super().setup_optimizers(trainer)
        self._run.attach(self.optimizers, getattr(self.precision_plugin, "scaler", None))
        if self._run.exchanges_seldom:
            # In each step, Lightning broadcasts whether rank 0 got SIGTERM. Each worker notices its own signal, too.
            trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = _do_nothing  # noqa: SLF001

    def on_train_batch_start(self, *_args: Any, **_options: Any) -> None:
        trainer = self.lightning_module.trainer
        step, interval = trainer.global_step, trainer.log_every_n_steps
        if interval and step // interval != self._logged_step // interval:
            self._logged_step, metrics = step, self._run.metrics()
            for logger in trainer.loggers:
                logger.log_metrics(metrics, step=step - 1)  # Lightning numbers a step from 0

    def on_validation_start(self) -> None:
        self._validation.enter_context(self._run.average())

    def on_validation_end(self) -> None:
        self._validation.close()

    def on_train_end(self) -> None:
        self._run.finish()

    def lightning_module_state_dict(self) -> Any:
        if not self._run.is_training or self._run.shows_one_model:
            return super().lightning_module_state_dict()
        with self._run.average():
            return deepcopy(super().lightning_module_state_dict())  # keeps tied weights tied, unlike clones

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        self._validation.close()  # ModelCheckpoint saves after a validation, but before on_validation_end
        self._run.save(_worker_files_of(filepath))

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        remove_worker(_worker_files_of(filepath))

    def load_checkpoint(self, checkpoint_path: str | Path, *args: Any, **options: Any) -> Any:
        self._worker_files = _worker_files_of(Path(checkpoint_path).resolve())  # `last.ckpt` may be a link
        return super().load_checkpoint(checkpoint_path, *args, **options)

    def load_optimizer_state_dict(self, checkpoint: dict[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        self._run.load(self._worker_files)


def _do_nothing() -> None:
    pass


def _worker_files_of(checkpoint: str | Path) -> Path:
    """Return the folder of the workers' files."""
    return Path(f"{checkpoint}.relaxc")
