"""A Lightning script that logs values and metrics. It prints what they have counted, and its output layers."""

import lightning
import torch
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.head, self.body = nn.Linear(16, 3), nn.Linear(6, 16)
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
        self.rows = torchmetrics.SumMetric()
        scores = [torchmetrics.Precision("multiclass", num_classes=3), torchmetrics.Recall("multiclass", num_classes=3)]
        self.scores = torchmetrics.MetricCollection(scores)

    def training_step(self, batch, _index):
        x, y = batch
        logits = self.head(self.body(x).tanh())
        loss = nn.functional.cross_entropy(logits, y)
        self.accuracy(logits, y)
        self.rows.update(len(y))
        self.scores.update(logits, y)
        self.log("accuracy", self.accuracy, on_epoch=True)
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        self.log("steps", 1.0, on_step=False, on_epoch=True, reduce_fx="sum")
        self.log_dict({"number": loss.item(), **self.scores.compute()})
        return loss

    def on_train_end(self):
        rows, steps = self.rows.compute(), self.trainer.callback_metrics["steps"]
        parameters = self.trainer.model.relaxed._worker.checked.parameters.parameters
        outputs = [p.name for p in parameters if "output" in p.roles]
        self.print(f"{rows:.0f} rows, {steps:.0f} steps, {outputs}", flush=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)


torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(48, 6), torch.arange(48) % 3), batch_size=8)
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, logger=False, enable_checkpointing=False,
    enable_progress_bar=False, enable_model_summary=False,
)  # fmt: skip
trainer.fit(Classifier(), loader)
