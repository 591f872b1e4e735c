"""A Trainer script that trains a tiny GPT-2 on bytes of text, and records its steps.

As a program, it is a DDP script for torchrun that resumes from the folder in its first argument.
"""

import sys
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from benchmarks.fault_tolerance.trainer.cluster import record

STEPS, MICRO_BATCHES, LENGTH, HELD_OUT = 60, 6, 16, 256
SAVE_STEPS, DDP_TIMEOUT = 10, timedelta(seconds=10)
"""The settings of the DDP baseline. Its timeout is relaxc's `heartbeat_timeout`, and not PyTorch's 30 minutes."""
TEXT = Path(__file__).parents[3] / "LICENSE"


def sequences() -> list[dict[str, torch.Tensor]]:
    """Return the rows of the text in a fixed random order. The training rows make 24 steps."""
    tokens = torch.tensor(list(TEXT.read_bytes()[: (HELD_OUT + 288) * LENGTH])).view(-1, LENGTH)
    rows = tokens[torch.randperm(len(tokens), generator=torch.Generator().manual_seed(0))]
    return [{"input_ids": row, "labels": row} for row in rows]


class Recorder(TrainerCallback):
    """Records each step with the losses of its micro-batches."""

    def __init__(self, model: torch.nn.Module, seconds: Callable[[int], float]) -> None:
        """Emulate an accelerator that takes `seconds(step)` seconds for each micro-batch."""
        self._seconds, self._step, self._losses = seconds, 0, []
        model.register_forward_hook(self._after_forward)

    def _after_forward(self, model: torch.nn.Module, _inputs: object, output: Any) -> None:
        if model.training:  # The extra pass before a join has no backward pass, and is no micro-batch.
            output.loss.register_hook(partial(self._before_backward, output.loss.item()))

    def _before_backward(self, loss: float, _gradient: torch.Tensor) -> None:
        self._losses.append(loss)
        time.sleep(self._seconds(self._step))

    def on_step_end(self, _arguments: object, state: Any, _control: object, **_objects: Any) -> None:
        record(step=state.global_step, losses=self._losses)
        self._step, self._losses = state.global_step, []


def train_and_record(trainer: Trainer, checkpoint: str | None = None) -> None:
    """Train, and record the held-out loss and the weights of the model that `train()` leaves."""
    trainer.train(checkpoint)
    model = trainer.model.eval()
    with torch.no_grad():
        loss = model(**torch.utils.data.default_collate(sequences()[:HELD_OUT])).loss.item()
        record(loss=loss, weights=torch.nn.utils.parameters_to_vector(model.parameters()).tolist())


def make_trainer(seconds: Callable[[int], float], folder: str = "output", **changes: Any) -> Trainer:
    torch.manual_seed(0)
    zero_settings = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id"], 0)
    sizes = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 64, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **zero_settings))
    arguments = {
        "max_steps": STEPS, "per_device_train_batch_size": 2, "gradient_accumulation_steps": MICRO_BATCHES,
        "learning_rate": 2e-3, "lr_scheduler_type": "cosine", "warmup_steps": 4, "save_strategy": "no",
        "use_cpu": True, "disable_tqdm": True,
    }  # fmt: skip
    options = TrainingArguments(folder, **arguments | changes)
    return Trainer(model, options, train_dataset=sequences()[HELD_OUT:], callbacks=[Recorder(model, seconds)])


def train_with_ddp(folder: str, seconds: float) -> None:
    dist.init_process_group("gloo", timeout=DDP_TIMEOUT)  # On CPUs, Trainer ignores `ddp_timeout`.
    arguments = {"save_strategy": "steps", "save_steps": SAVE_STEPS, "ddp_backend": "gloo"}
    micro_batches = MICRO_BATCHES // dist.get_world_size()
    trainer = make_trainer(lambda _: seconds, folder, gradient_accumulation_steps=micro_batches, **arguments)
    train_and_record(trainer, get_last_checkpoint(folder))


if __name__ == "__main__":
    train_with_ddp(sys.argv[1], float(sys.argv[2]))
