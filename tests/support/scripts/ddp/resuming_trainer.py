"""Trains with Trainer in automatic mode, stops after a switch, and then resumes.

resuming_trainer.py FOLDER
"""

import logging
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

from relaxc.integrations.ddp.wrapper import model_of

SIZE, STEPS_AFTER_SWITCH = 256, 20


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(SIZE, SIZE)

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layer(x), labels)}


class AfterSwitch(TrainerCallback):
    """Evaluates, saves and stops when the run has made some steps after a switch."""

    def __init__(self, trainer):
        self.trainer, self.steps = trainer, 0

    def on_step_end(self, args, state, control, **_):
        self.steps += model_of(self.trainer.model_wrapped).is_attached
        if self.steps == STEPS_AFTER_SWITCH:
            control.should_evaluate = control.should_save = control.should_training_stop = True


def train(resumes):
    """Return the losses of the first and the last evaluation."""
    print("a new run", flush=True)
    arguments = TrainingArguments(
        sys.argv[1], max_steps=10**6, learning_rate=0.001, lr_scheduler_type="constant",
        per_device_train_batch_size=32, per_device_eval_batch_size=32, use_cpu=True, ddp_backend="gloo",
        eval_on_start=True, save_strategy="no", logging_strategy="no", report_to=[], disable_tqdm=True,
        label_names=["labels"], prediction_loss_only=True,
    )  # fmt: skip
    torch.manual_seed(0)
    trainer = Trainer(Regression(), arguments, train_dataset=data, eval_dataset=data[:64])
    trainer.add_callback(AfterSwitch(trainer))
    trainer.train(resume_from_checkpoint=resumes)
    dist.barrier()  # Rank 0 has written the checkpoint.
    first, last = [record["eval_loss"] for record in trainer.state.log_history if "eval_loss" in record][-2:]
    print(f"first evaluation: {first}\nlast evaluation: {last}", flush=True)
    return first, last


del os.environ["RELAXC_RUN_LOG_LEVEL"]  # The lines then go to the handler below.
logging.basicConfig(stream=sys.stdout, format="%(message)s")
logging.getLogger("relaxc").setLevel(logging.INFO)
torch.set_num_threads(1)
torch.manual_seed(1)
teacher = torch.randn(SIZE, SIZE) / SIZE**0.5
data = [{"x": x, "labels": x @ teacher} for x in torch.randn(2048, SIZE)]
(untrained, _), (_, trained) = train(resumes=False), train(resumes=True)
assert trained < 0.8 * untrained
print("reached the loss")
