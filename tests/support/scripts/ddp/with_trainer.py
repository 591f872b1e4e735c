"""A DDP script with the Trainer of transformers, which wraps the model through accelerate."""

import torch
from torch import nn
from transformers import Trainer, TrainingArguments


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


torch.manual_seed(0)
data = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(64, 6)]
arguments = TrainingArguments(
    "trainer", max_steps=7, optim="sgd", learning_rate=0.1, per_device_train_batch_size=4, use_cpu=True,
    gradient_accumulation_steps=2, ddp_backend="gloo", eval_strategy="steps", eval_steps=3, save_steps=3,
    logging_strategy="no", report_to=[], disable_tqdm=True, label_names=["labels"],
)  # fmt: skip
trainer = Trainer(Regression(), arguments, train_dataset=data, eval_dataset=data[:16])
trainer.train()

if trainer.is_world_process_zero():
    for record in trainer.state.log_history[:-1]:
        print(f"loss {record['eval_loss']:.6f}", flush=True)
    if hasattr(trainer.model_wrapped, "relaxed"):
        print(f"exchanges {trainer.model_wrapped.relaxed.stats()['iterations']}", flush=True)
