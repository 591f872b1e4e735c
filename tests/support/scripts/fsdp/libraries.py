"""Training with FSDP2 in the loops of libraries, which know nothing of relaxc: libraries.py CASE...

accelerate, and so Trainer, turns FSDP on only for accelerators. `count_cpus_as_gpus` changes that.
"""

import hashlib
import json
import os
import sys

import lightning
import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin, ParallelismConfig, PartialState
from accelerate.state import AcceleratorState
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments
from transformers.distributed import DistributedConfig

STEPS, SAVED = 16, 12
DATA = [{"input_ids": row, "labels": row} for row in (torch.arange(8) + torch.arange(256)[:, None] * 7) % 64]


def count_cpus_as_gpus():
    AcceleratorState._reset_state()
    PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 2, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=64, use_cache=False, **sizes))


def report(model):
    weights = torch.cat([tensor.full_tensor().flatten() for tensor in model.state_dict().values()])
    exchanges = model.relaxed.stats()["iterations"] if hasattr(model, "relaxed") else None
    return {"bits": hashlib.sha256(weights.numpy().tobytes()).hexdigest(), "exchanges": exchanges}


class LinkBytes(TrainerCallback):
    """Reads how many bytes this host has sent after each step."""

    def __init__(self):
        self.sent = []

    def on_step_end(self, *_, **__):
        with open("/proc/net/dev") as table:  # noqa: PTH123
            self.sent.append(sum(int(row.split()[9]) for row in list(table)[2:] if row.split()[0] != "lo:"))


def with_trainer(checkpoint=None):
    count_cpus_as_gpus()
    arguments = TrainingArguments(
        "trainer", max_steps=STEPS, learning_rate=3e-4, per_device_train_batch_size=2, use_cpu=True, ddp_backend="gloo",
        gradient_accumulation_steps=2, save_steps=SAVED, logging_steps=1, report_to=[], disable_tqdm=True,
        fsdp=True, fsdp_config={"version": 2, "state_dict_type": "SHARDED_STATE_DICT"},
        parallelism_config=ParallelismConfig(dp_replicate_size=2, dp_shard_size=2),
    )  # fmt: skip
    count_cpus_as_gpus()
    trainer = Trainer(llama(), arguments, train_dataset=DATA, callbacks=[link := LinkBytes()])
    trainer.train(resume_from_checkpoint=checkpoint)
    losses = [record["loss"] for record in trainer.state.log_history if "loss" in record]
    return {**report(trainer.model), "losses": losses, "sent": link.sent}


def pretrained(**sizes):
    """Return a model that transformers has sharded while loading it. It replaces each parameter after `fully_shard`."""
    llama().save_pretrained(folder := "pretrained")
    dist.barrier()
    return LlamaForCausalLM.from_pretrained(folder, distributed_config=DistributedConfig(**sizes))


def with_distributed_config():
    AcceleratorState._reset_state(reset_partial_state=True)
    arguments = TrainingArguments(
        "distributed", max_steps=3, per_device_train_batch_size=2, use_cpu=True, ddp_backend="gloo", report_to=[],
        disable_tqdm=True, save_strategy="no", save_only_model=True,
    )  # fmt: skip
    trainer = Trainer(pretrained(fsdp_size=2, dp_replicate_size=2), arguments, train_dataset=DATA)
    trainer.train()
    return report(trainer.model)


def with_own_loop(model, attach=lambda optimizer: None):
    attach(optimizer := torch.optim.AdamW(model.train().parameters(), 3e-4))
    for step in range(3):
        model(**torch.utils.data.default_collate([DATA[4 * step + dist.get_rank()]])).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return report(model)


def flat_pretrained():
    sizes = {"fsdp_size": 4} if "RELAXC_RUN_SHARDS" in os.environ else {"fsdp_size": 2, "dp_replicate_size": 2}
    return with_own_loop(pretrained(**sizes))


def attached_pretrained():
    """Only this case knows of relaxc. It runs without `relaxc run`."""
    import relaxc

    model = pretrained(fsdp_size=2, dp_replicate_size=2)
    replicas = model.lm_head.weight.device_mesh.get_group(0)

    def attach(optimizer):
        model.relaxed = relaxc.compile("allreduce").attach(model, optimizer, group=replicas)

    found = with_own_loop(model, attach)
    return found | {"bytes": model.relaxed.stats()["bytes_sent"]}


def with_accelerate():
    count_cpus_as_gpus()
    accelerator = Accelerator(
        fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap"),
        parallelism_config=ParallelismConfig(dp_replicate_size=2, dp_shard_size=2), gradient_accumulation_steps=2,
    )  # fmt: skip
    model = llama()
    loader = torch.utils.data.DataLoader(DATA[:48], batch_size=2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 3e-4), loader)
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
    return report(model)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = llama()

    def configure_model(self):
        mesh = self.device_mesh["data_parallel"]  # flat, so the replicas come from `--shards`
        if "RELAXC_RUN_SHARDS" not in os.environ:  # the reference
            mesh = mesh._unflatten(0, (2, 2), ("replicate", "shard"))
        for module in (*self.model.model.layers, self.model):
            fully_shard(module, mesh=mesh)

    def training_step(self, batch):
        return self.model(**batch).loss

    def validation_step(self, batch):
        self.model(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 3e-4)


def with_lightning():
    strategy = ModelParallelStrategy(data_parallel_size=4, tensor_parallel_size=1)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, num_nodes=2, strategy=strategy, plugins=[TorchElasticEnvironment()], max_steps=3,
        limit_val_batches=1, logger=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(DATA, batch_size=2)
    trainer.fit(module := Module(), loader, loader)
    return report(module.model)


CASES = {
    "trainer": with_trainer,
    "resumed": lambda: with_trainer(f"trainer/checkpoint-{SAVED}"),
    "accelerate": with_accelerate,
    "lightning": with_lightning,
    "distributed_config": with_distributed_config,
    "flat_pretrained": flat_pretrained,
    "attached_pretrained": attached_pretrained,
}
dist.init_process_group("gloo")
for name in sys.argv[1:]:
    result = CASES[name]()
    if dist.get_rank() == 0:
        print(f"\ncase {name} {json.dumps(result)}", flush=True)
dist.barrier()
