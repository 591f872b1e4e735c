"""Fits a module with Lightning once for each case of CASES, and writes how each fit has ended into rankRANK.json."""

import importlib
import json
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist

from relaxc.integrations.run import patch_lightning

lightning = importlib.import_module(os.environ.get("PACKAGE", "lightning.pytorch"))
environments = importlib.import_module(f"{lightning.__name__}.plugins.environments")
RANK = int(os.environ["RANK"])
clock = patch_lightning.time = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)


class Module(lightning.LightningModule):
    """The ranks in `signals` get the signal `number` in the step that it gives, or in their validation.

    `due` has for each rank the steps after which its clock passes the time between two validations, and `seconds` has
    the time of its batches.
    """

    def __init__(self, signals: dict, number: int, logs: bool, due: list | None, seconds: list) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
        self.signal, self.logs, self.due, self.noticed = signals.get(str(RANK)), logs, due, []
        self.number, self.seconds = number, seconds[RANK]

    def training_step(self, batch, _index):
        clock.now += self.seconds
        if self.signal == self.global_step + 1:
            os.kill(os.getpid(), self.number)
        loss = self.layers(batch).square().mean()
        self.log("loss", loss, sync_dist=self.logs, prog_bar=self.logs)
        return loss

    def on_train_batch_end(self, *_):
        self.noticed += [self.global_step] * self.trainer.received_sigterm
        if self.due and self.global_step in self.due[RANK]:
            self.trainer._last_val_time = time.monotonic() - 7200

    def validation_step(self, _batch, index, dataloader_idx=0):
        is_repeat = self.number == signal.SIGUSR1 and (index or self.current_epoch)  # Slurm sends its signal once.
        if self.signal in ("validation", "long validation") and not is_repeat:
            os.kill(os.getpid(), self.number)
        if self.signal == "long validation" and index == 1:
            clock.now += 11
        self.log("held_out", 1.0, sync_dist=self.trainer.num_val_batches == [8] and not self.due)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, length: int) -> None:
        self.length = length

    def __iter__(self):
        return iter(torch.randn(self.length, 6))


def fit(
    signals, passes=1, logs=False, validates=False, due=None, streams=None, seconds=(0.1, 0.1), saves="", resumes=None,
    on_slurm=False,
) -> dict:  # fmt: skip
    """`streams` has for each rank the lengths of its validation loaders. `saves` names the checkpoint of a signal."""
    module = Module(signals, signal.SIGUSR1 if on_slurm else signal.SIGTERM, logs, due, seconds)
    loader = torch.utils.data.DataLoader(torch.randn(16, 6))
    saver = lightning.callbacks.ModelCheckpoint(".", saves, every_n_epochs=0, save_on_exception=True) if saves else None
    if on_slurm:
        os.environ.update(SLURM_NTASKS="2", SLURM_NTASKS_PER_NODE="2", SLURM_JOB_ID="7", SLURM_NODEID="0")
        os.environ.update(SLURM_PROCID=str(RANK), SLURM_LOCALID=str(RANK))
    held_out = [torch.utils.data.DataLoader(Stream(n)) for n in streams[RANK]] if streams else loader
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=20, accumulate_grad_batches=passes, logger=False,
        enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=bool(saves), callbacks=saver,
        num_sanity_val_steps=0, plugins=[environments.SLURMEnvironment()] if on_slurm else None,
        limit_val_batches=1.0 if validates else 0, val_check_interval={"hours": 1} if due else None,
    )  # fmt: skip
    end = "done"
    with patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        try:
            trainer.fit(module, loader, held_out, ckpt_path=resumes)
        except SystemExit as error:
            end = type(error).__name__
    dist.barrier()
    return {"end": end, "step": trainer.global_step, "noticed": module.noticed, "broadcasts": broadcast.call_count}


Path(f"rank{RANK}.json").write_text(json.dumps([fit(**case) for case in json.loads(os.environ["CASES"])]))
