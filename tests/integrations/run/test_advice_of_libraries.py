"""The warning about a collective in each step names its real caller in a library, and only that caller's option."""

from pathlib import Path

import pytest
from folders import DDP_SCRIPTS
from torchrun import on_two_workers, output_of, start

pytestmark = pytest.mark.slow
WITH_TIMERS = """
import datetime, lightning, torch

class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def training_step(self, x, _):
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

hour = datetime.timedelta(hours=1)
lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_steps=10, max_time=hour, logger=False, enable_progress_bar=False,
    callbacks=lightning.pytorch.callbacks.ModelCheckpoint(train_time_interval=hour),
).fit(Regression(), torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=2))
"""
WITH_METRICS = """
class WithMetrics(Trainer):
    def compute_loss(self, *args, **kwargs):
        loss = super().compute_loss(*args, **kwargs)
        self.accelerator.gather_for_metrics(loss.detach())
        self.accelerator.gather(loss.detach())
        return loss

trainer = WithMetrics("""


def warning_of(script: str, package: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(folder)
    Path("train.py").write_text(script)
    output = output_of(start("-m", "relaxc", "run", "--spec", "late_signs", "--", *on_two_workers("train.py", package)))
    (line,) = (line for line in output.splitlines() if "in every step" in line)
    return line


def test_the_timers_of_lightning_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    line = warning_of(WITH_TIMERS, "lightning.pytorch", tmp_path, monkeypatch)
    assert "callbacks/timer.py" in line and "max_time" in line and "sync_dist" not in line
    assert "callbacks/model_checkpoint.py" in line and "train_time_interval" in line


def test_the_gathers_of_a_subclass_of_trainer_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = (DDP_SCRIPTS / "with_trainer.py").read_text().replace("\ntrainer = Trainer(", WITH_METRICS)
    script = script.replace('logging_strategy="no"', "logging_steps=1").replace('eval_strategy="steps", ', "")
    line = warning_of(script.partition("\nif trainer")[0], "transformers.trainer", tmp_path, monkeypatch)
    assert "6 collective calls per step" in line and "in a subclass of Trainer (2 places in this file)" in line
    assert "ElasticCallback" in line and "logging_steps" in line and "average_tokens" not in line
