"""Runs the trainer of torchtitan 0.3 with HSDP and `dp_mesh_dims`: titan.py CASE...

This file is a configuration of torchtitan. Import titan_on_cpu.py first.
"""

import hashlib
import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.fsdp import FSDPModule
from torchtitan.models.llama3.config_registry import llama3_debugmodel

STEPS, SAVED = 16, 12


def write_assets():
    words = [f"w{number}" for number in range(200)]
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", *words])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    for folder in ("tokenizer", "data"):
        Path(folder).mkdir()
    tokenizer.save("tokenizer/tokenizer.json")
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    texts = (" ".join(words[(7 * row + column) % 200] for column in range(30)) for row in range(400))
    Path("data/data.json").write_text("\n".join(json.dumps({"text": text}) for text in texts))


def train(load_step):
    config = llama3_debugmodel()
    model = config.model_spec.model
    model.layers = model.layers[:1]
    config.hf_assets_path, config.dataloader.dataset_path, config.activation_checkpoint = "tokenizer", "data", None
    config.training.steps, config.training.seq_len, config.training.local_batch_size = STEPS, 16, 2
    config.training.disable_cuda_graphs, config.training.mixed_precision_param, config.debug.seed = True, "float32", 0
    config.parallelism.data_parallel_replicate_degree = config.parallelism.data_parallel_shard_degree = 2
    config.parallelism.spmd_backend, config.loss.num_chunks = "full_dtensor", 2
    config.checkpoint.enable, config.checkpoint.interval, config.checkpoint.load_step = True, SAVED, load_step
    trainer, losses, sent = config.build(), [], []
    type(trainer).init_distributed = lambda _: trainer.parallel_dims  # The caches of DTensor allow no second mesh.
    model = trainer.model_parts[0]
    for module in (module for module in model.modules() if isinstance(module, FSDPModule)):
        module.set_force_sum_reduction_for_comms(True)  # Gloo can't multiply

    def log(_step, loss, *_, **__):
        rows = [row.split() for row in Path("/proc/net/dev").read_text().splitlines()[2:]]
        sent.append(sum(int(row[9]) for row in rows if row[0] != "lo:"))
        losses.append(loss)

    trainer.metrics_processor.log = log
    trainer.metrics_processor.should_log = lambda _: True
    trainer.train()
    trainer.close()
    weights = torch.cat([tensor.full_tensor().flatten() for tensor in model.state_dict().values()])
    exchanges = model.relaxed.stats()["iterations"] if hasattr(model, "relaxed") else None
    bits = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    return {"bits": bits, "exchanges": exchanges, "losses": losses, "sent": sent}


dist.init_process_group("gloo")
if dist.get_rank() == 0:
    write_assets()
dist.barrier()
for name in sys.argv[1:]:
    result = train(SAVED if name == "resumed" else -1)
    if dist.get_rank() == 0:
        print(f"\ncase {name} {json.dumps(result)}", flush=True)
dist.barrier()
