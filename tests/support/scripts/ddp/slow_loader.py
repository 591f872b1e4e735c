"""Runs Trainer on two workers with a simulated clock. Rank 0 loads a batch in 1 s, and rank 1 in 2 s."""

import os
import threading

import torch
import torch.distributed as dist
from ports import free_port
from transformers import Trainer, TrainingArguments

from relaxc.autotune.timer import StepTimer

clock, all_gather = torch.zeros(1), dist.all_gather


class Model(torch.nn.Linear):
    def forward(self, labels: torch.Tensor, **_loss_arguments: object) -> dict:
        return {"loss": super().forward(labels).sum()}


def load(_rows: list) -> dict:
    for thread in threading.enumerate():
        if thread.name == "relaxc summary":
            thread.join()
    clock.add_(1 + dist.get_rank())
    return {"labels": torch.ones(1, 4)}


def gather_after_slowest(*arguments: object) -> None:
    dist.all_reduce(clock, dist.ReduceOp.MAX)
    all_gather(*arguments)


def train(rank: int, port: int) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    arguments = TrainingArguments(max_steps=25, use_cpu=True, save_strategy="no", disable_tqdm=True)
    Trainer(Model(4, 4), arguments, data_collator=load, train_dataset=range(1000)).train()
    dist.barrier()


StepTimer._mark, dist.all_gather = lambda _: float(clock), gather_after_slowest
torch.multiprocessing.start_processes(train, (free_port(),), 2, start_method="fork")
