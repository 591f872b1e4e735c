"""Trains with Trainer and with Lightning on a simulated link that falls and recovers. Rank 0 prints the plans."""

import lightning
import torch
import torch.distributed as dist
from autotuning import FAST_LINK, SLOW_LINK, assert_equal_on_all_ranks, in_order
from simulated_link import simulated_link
from torch import nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

WAITS = [FAST_LINK] * 20 + [SLOW_LINK] * 50 + [FAST_LINK] * 60


class Regression(lightning.LightningModule):
    def __init__(self, link, passes):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1))
        self.plans = []

        def note_pass():
            link.wait = WAITS[len(self.plans) // passes]
            self.plans.append(link.plan)

        self.note_pass = note_pass

    def forward(self, x, labels):
        loss = nn.functional.mse_loss(self.layers(x), labels)
        if loss.requires_grad:
            loss.register_hook(lambda _: self.note_pass())
        return {"loss": loss}

    def training_step(self, batch, _index):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def with_trainer(link):
    arguments = TrainingArguments(
        "trainer", max_steps=len(WAITS), per_device_train_batch_size=4, gradient_accumulation_steps=2, use_cpu=True,
        ddp_backend="gloo", eval_strategy="steps", eval_steps=25, save_strategy="no", logging_strategy="no",
        report_to=[], disable_tqdm=True, label_names=["labels"],
    )  # fmt: skip
    trainer = Trainer(module := Regression(link, passes=2), arguments, train_dataset=data, eval_dataset=data[:16])
    trainer.train()
    return module, trainer.optimizer


def with_lightning(link):
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=len(WAITS), logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module := Regression(link, passes=1), DataLoader(data, batch_size=4))
    return module, trainer.optimizers[0]


dist.init_process_group("gloo")
torch.manual_seed(0)
data = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(256, 6)]
for train in (with_trainer, with_lightning):
    with simulated_link("ab", FAST_LINK) as link:
        module, optimizer = train(link)
    assert_equal_on_all_ranks([*module.parameters(), *(state["exp_avg"] for state in optimizer.state.values())])
    if dist.get_rank() == 0:
        print(*link.lines, f"{train.__name__}: {' '.join(in_order(module.plans))}", sep="\n", flush=True)
