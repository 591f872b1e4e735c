"""Runs the trainer of torchtitan 0.5 with HSDP: titan.py CASE...

This file is a configuration of torchtitan. Import titan_on_cpu.py first.
"""

import hashlib
import json
import sys
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from tokenizers import Tokenizer, models
from torch.distributed.fsdp import FSDPModule
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.config import PrecisionConfig, TrainingConfig
from torchtitan.config.configs import DebugConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed import ParallelismContext
from torchtitan.distributed.local_compile import LocalCompileConfig
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer

STEPS, SAVED, TOKENS = 16, 12, 32


class Counting(BaseDataLoader):
    """Yields documents whose tokens count upwards."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, dp_rank, dp_world_size, **_):
        self.row, self.stride = dp_rank, dp_world_size
        self.key = f"rank{dp_rank}"

    def __iter__(self):
        while True:
            tokens = (7 * self.row + torch.arange(TOKENS + 1)) % 200
            self.row += self.stride
            yield TokenizedTrainingMicrobatch(
                input=tokens[:-1], labels=tokens[1:], positions=torch.arange(TOKENS),
                padding_mask=torch.zeros(TOKENS, dtype=torch.bool),
                loss_token_counts=torch.tensor(TOKENS), routing_token_counts=torch.tensor([TOKENS]),
            )  # fmt: skip

    def state_dict(self):
        return {self.key: self.row}

    def load_state_dict(self, state):
        self.row = state[self.key]


def configuration(resumes):
    parallelism = ParallelismConfig(data_parallel_replicate_degree=2, data_parallel_shard_degree=2)
    model = build_model_config("debugmodel", seq_len=TOKENS, parallelism=parallelism)
    model.layers, model.local_compile = model.layers[:1], LocalCompileConfig()
    optimizer = OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", lr=8e-4)])
    return Trainer.Config(
        model=model,
        parallelism=parallelism,
        precision=PrecisionConfig(param_dtype="float32"),
        hf_assets_path=".",
        dataloader=Counting.Config(max_num_documents=1),
        loss=ChunkedLossWrapper.Config(num_chunks=2, loss_fn=CrossEntropyLoss.Config(global_vocab_size=2048)),
        optim=Optim.Config(optimizer=optimizer, lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2)),
        training=TrainingConfig(
            steps=STEPS, num_tokens_per_microbatch_per_dp_rank=TOKENS, disable_accelerator_graphs=True
        ),
        checkpointer=CheckpointManager.Config(interval=SAVED, load_step=SAVED if resumes else -1),
        activation_remat=None,
        debug=DebugConfig(seed=0),
    )


def train(resumes):
    trainer, losses, sent = configuration(resumes).build(), [], []
    context = trainer.engine.parallelism_context
    ParallelismContext.from_config = lambda *_, **__: context  # The caches of DTensor allow no second mesh.
    model = trainer.engine.model_parts[0]
    for module in (module for module in model.modules() if isinstance(module, FSDPModule)):
        module.set_force_sum_reduction_for_comms(True)  # Gloo can't multiply

    def log(_step, loss, *_, **__):
        rows = [row.split() for row in Path("/proc/net/dev").read_text().splitlines()[2:]]
        sent.append(sum(int(row[9]) for row in rows if row[0] != "lo:"))
        losses.append(float(loss))

    trainer.metrics_processor.log_async = log
    trainer.metrics_processor.should_log = lambda _: True
    trainer.train()
    trainer.close()
    weights = torch.cat([tensor.full_tensor().flatten() for tensor in model.state_dict().values()])
    exchanges = model.relaxed.stats()["iterations"] if hasattr(model, "relaxed") else None
    bits = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    return {"bits": bits, "exchanges": exchanges, "losses": losses, "sent": sent}


dist.init_process_group("gloo")
if dist.get_rank() == 0:
    Tokenizer(models.WordLevel({"word": 0}, unk_token="word")).save("tokenizer.json")
dist.barrier()
for name in sys.argv[1:]:
    result = train(resumes=name == "resumed")
    if dist.get_rank() == 0:
        print(f"\ncase {name} {json.dumps(result)}", flush=True)
dist.barrier()
