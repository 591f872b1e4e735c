"""Fits a module with Lightning once for each case of CASES, and writes how each fit has ended into rankRANK.json."""

import importlib
import json
import os
import signal
import time
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist

from relaxc.integrations.run.patch_lightning import VALIDATION_GRACE

lightning = importlib.import_module(os.environ.get("PACKAGE", "lightning.pytorch"))
RANK = int(os.environ["RANK"])


class Module(lightning.LightningModule):
    """The ranks in `signals` get SIGTERM in the step that it gives, or in their validation.

    `due` has for each rank the steps after which its clock passes the time between two validations.
    """

    def __init__(self, signals: dict, logs: bool, due: list | None) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
        self.signal, self.logs, self.due, self.noticed = signals.get(str(RANK)), logs, due, []

    def training_step(self, batch, _index):
        if self.signal == self.global_step + 1:
            os.kill(os.getpid(), signal.SIGTERM)
        loss = self.layers(batch).square().mean()
        self.log("loss", loss, sync_dist=self.logs, prog_bar=self.logs)
        return loss

    def on_train_batch_end(self, *_):
        self.noticed += [self.global_step] * self.trainer.received_sigterm
        if self.due and self.global_step in self.due[RANK]:
            self.trainer._last_val_time = time.monotonic() - 7200

    def validation_step(self, _batch, index, dataloader_idx=0):
        if self.signal in ("validation", "long validation"):
            os.kill(os.getpid(), signal.SIGTERM)
        if self.signal == "long validation" and index == 1:
            time.sleep(VALIDATION_GRACE)
        self.log("held_out", 1.0, sync_dist=self.trainer.num_val_batches == [8] and not self.due)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, length: int) -> None:
        self.length = length

    def __iter__(self):
        return iter(torch.randn(self.length, 6))


def fit(signals, passes=1, logs=False, validates=False, due=None, streams=None) -> dict:
    """`streams` has for each rank the lengths of its validation loaders."""
    module, loader = Module(signals, logs, due), torch.utils.data.DataLoader(torch.randn(16, 6))
    held_out = [torch.utils.data.DataLoader(Stream(n)) for n in streams[RANK]] if streams else loader
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=20, accumulate_grad_batches=passes, logger=False,
        enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=False, num_sanity_val_steps=0,
        limit_val_batches=1.0 if validates else 0, val_check_interval={"hours": 1} if due else None,
    )  # fmt: skip
    end = "done"
    with patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        try:
            trainer.fit(module, loader, held_out)
        except SystemExit as error:
            end = type(error).__name__
    dist.barrier()
    return {"end": end, "step": trainer.global_step, "noticed": module.noticed, "broadcasts": broadcast.call_count}


Path(f"rank{RANK}.json").write_text(json.dumps([fit(**case) for case in json.loads(os.environ["CASES"])]))
