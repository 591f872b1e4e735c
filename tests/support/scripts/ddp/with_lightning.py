"""A DDP script with Lightning. It fits a module twice: with automatic optimization, then with manual optimization."""

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))
        self.exchanges = None

    def loss(self, x):
        return nn.functional.mse_loss(self.layers(x), x.sum(1, keepdim=True))

    def training_step(self, batch, _index):
        if self.automatic_optimization:
            return self.loss(batch[0])
        optimizer = self.optimizers()
        for number, half in enumerate(batch[0].chunk(2)):
            with optimizer.toggle_model(sync_grad=number == 1):
                self.manual_backward(self.loss(half))
        optimizer.step()
        optimizer.zero_grad()
        return None

    def validation_step(self, batch, _index):
        if self.global_rank == 0:
            print(f"loss {self.loss(batch[0]).item():.6f}", flush=True)

    def on_train_end(self):
        if hasattr(self.trainer.model, "relaxed"):
            self.exchanges = (self.exchanges or 0) + self.trainer.model.relaxed.stats()["iterations"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.9)


torch.manual_seed(0)
module, loader = Regression(), DataLoader(TensorDataset(torch.randn(128, 6)), batch_size=8)
for automatic, steps in ((True, 4), (False, 3)):
    module.automatic_optimization = automatic
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=steps, val_check_interval=3,
        limit_val_batches=1, logger=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, loader, loader)

if trainer.is_global_zero and module.exchanges is not None:
    print(f"exchanges {module.exchanges}", flush=True)
