"""Trains a tiny GPT-2, Llama and ResNet of transformers with DistributedDataParallel, one after the other."""

import torch
import torch.distributed as dist
import transformers
from torch.nn.parallel import DistributedDataParallel

SMALL = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "vocab_size": 50}

dist.init_process_group("gloo")
tokens = torch.randint(50, (2, 8 + dist.get_rank()))
text = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}
images = {"pixel_values": torch.randn(2, 3, 32, 32), "labels": torch.tensor([0, 1])}
resnet = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1])
for model, batch in (
    (transformers.GPT2LMHeadModel(transformers.GPT2Config(**SMALL)), text),
    (transformers.LlamaForCausalLM(transformers.LlamaConfig(intermediate_size=32, **SMALL)), text),
    (transformers.ResNetForImageClassification(resnet), images),
):
    wrapped = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        wrapped(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"trained {len(list(model.parameters()))} weights", flush=True)
dist.destroy_process_group()
