"""The loop of engines.py with accelerate, which gets the settings of ZeRO from `accelerate launch`.

accelerate knows no backend for DeepSpeed on CPUs, so this script names Gloo.
"""

import json

import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedType, PartialState
from engines import PASSES, STEPS, Model, alone, batch, compare_ranks, optimizer_of

PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.NO)
accelerator = Accelerator(gradient_accumulation_steps=PASSES)
config = accelerator.state.deepspeed_plugin.deepspeed_config
config["train_micro_batch_size_per_gpu"] = 8
config["zero_optimization"]["reduce_bucket_size"] = 10**6
torch.manual_seed(dist.get_rank())
model = Model([])
engine, optimizer = accelerator.prepare(model, optimizer_of(model))
norms = []
for step in range(STEPS):
    for number in range(PASSES):
        with accelerator.accumulate(engine):
            accelerator.backward(engine(batch(step, number, dist.get_rank())))
            optimizer.step()
            optimizer.zero_grad()
    norms.append(float(engine.get_global_grad_norm()))
result = {"norms": norms, "shards": engine.optimizer.dp_process_group.size(), **compare_ranks(model)}
expected = alone(0, [])
if dist.get_rank() == 0:
    print(f"\ncase train_3 {json.dumps(result)}\ncase alone_0 {json.dumps(expected)}", flush=True)
dist.destroy_process_group()
