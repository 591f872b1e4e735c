"""Trains, saves through torch.distributed.checkpoint, and checks that the checkpoint is exactly the first replica.

The variable CASE has a JSON list of the entry point, the spec and the way to save. The protection lasts as long as its
process, so each case needs new processes.
"""

import copy
import json
import os
from pathlib import Path

import loops
import sharded
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.utils._pytree import tree_leaves, tree_map_only

FOLDER = Path("checkpoint")


def start(entry_point, spec):
    """Return the model, its optimizer, and a function that detaches the plan."""
    import relaxc

    model, group = loops.mlp(), None
    if entry_point == "hsdp":
        model, group = sharded.shard(model, mesh := sharded.make_mesh()), mesh["replicate"]
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if entry_point in ("attach", "hsdp"):
        return model, optimizer, relaxc.compile(spec).attach(model, optimizer, group=group).detach
    if entry_point == "wrapper":
        model = relaxc.DistributedDataParallel(model, spec=spec)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    return model, optimizer, lambda: model.relaxed.detach()  # noqa: PLW0108 - reading `relaxed` would attach


def save(state, way):
    if way in AsyncCheckpointerType.__members__:  # torchtitan's two asynchronous modes
        options = {"process_group": dist.new_group(), "async_checkpointer_type": AsyncCheckpointerType[way]}
        dcp.async_save(state, checkpoint_id=FOLDER, **options).result()
    elif way == "lightning":
        from lightning.fabric.strategies.fsdp import _distributed_checkpoint_save

        _distributed_checkpoint_save(state, FOLDER)
    elif way == "cached":
        dcp.save(state, checkpoint_id=FOLDER, planner=dcp.DefaultSavePlanner(enable_plan_caching=True))
    else:  # accelerate passes a planner.
        dcp.save(state, checkpoint_id=FOLDER, planner=dcp.DefaultSavePlanner() if way == "planner" else None)


def state_of(model, optimizer):
    return copy.deepcopy(dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True)))


def local_tensors(state):
    return [getattr(leaf, "to_local", leaf.detach)() for leaf in tree_leaves(state) if torch.is_tensor(leaf)]


def main(entry_point, spec, way):
    dist.init_process_group("gloo")
    rank, shards = dist.get_rank(), sharded.SHARDS if entry_point == "hsdp" else 1
    if way == "cached":  # The first save comes before relaxc has a plan.
        save(state_of(first := loops.mlp(), torch.optim.AdamW(first.parameters(), lr=0.01)), way)
    model, optimizer, detach = start(entry_point, spec)
    for iteration in range(9):
        loops.step(model, optimizer, rank, iteration)
    if way == "detached":
        detach()
    save(state := state_of(model, optimizer), way)
    dcp.load(loaded := tree_map_only(torch.Tensor, torch.zeros_like, state), checkpoint_id=FOLDER)
    of_ranks = loops.everywhere(local_tensors(state), dist.get_world_size())
    loops.same(local_tensors(loaded), of_ranks[rank % shards])
    if rank == 0:
        print("replicas differ:", not all(map(torch.equal, of_ranks[0], of_ranks[shards], strict=True)))
    dist.barrier()


if __name__ == "__main__":
    main(*json.loads(os.environ["CASE"]))
