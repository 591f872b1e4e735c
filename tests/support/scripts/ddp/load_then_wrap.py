"""Loads a checkpoint if there is one, wraps the model, trains and saves.

The variable OPTIONS may have the words early_import, lazy_import, late_import, attach and safetensors.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch.nn.parallel import DistributedDataParallel

OPTIONS, FILE, TENSORS = os.environ["OPTIONS"].split(), Path("checkpoint.pt"), "optimizer.safetensors"
if "early_import" in OPTIONS:
    from relaxc import DistributedDataParallel
if "lazy_import" in OPTIONS:
    lazy from relaxc import DistributedDataParallel


def flat(tree, path=()):
    """Return the leaves of nested dictionaries by their paths."""
    if not isinstance(tree, dict):
        return {"/".join(map(str, path)): tree}
    return {name: leaf for key, branch in tree.items() for name, leaf in flat(branch, (*path, key)).items()}


def save():
    state = optimizer.state_dict()
    if "safetensors" in OPTIONS:
        groups = state.pop("param_groups")
        save_file(flat(state), TENSORS)
        state = {"param_groups": groups, "state": {}}
    torch.save((net.state_dict(), state), FILE)


def load():
    weights, state = torch.load(FILE)
    for name, tensor in load_file(TENSORS).items() if "safetensors" in OPTIONS else ():
        _, index, key = name.split("/")
        state["state"].setdefault(int(index), {})[key] = tensor
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)


dist.init_process_group("gloo")
net = model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(net.parameters())
if FILE.exists():
    load()
if "attach" in OPTIONS:
    import relaxc

    relaxed = relaxc.compile("late_updates").attach(net, optimizer)
elif "late_import" in OPTIONS:
    import relaxc

    model = relaxc.DistributedDataParallel(net, spec="late_updates")
else:
    is_of_relaxc = "early_import" in OPTIONS or "lazy_import" in OPTIONS
    model = DistributedDataParallel(net, **({"spec": "late_updates"} if is_of_relaxc else {}))
for _ in range(5):
    model.forward(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
if dist.get_rank() == 0:
    save()
    print("steps:", int(optimizer.state[net.bias]["step"]))
dist.barrier()
