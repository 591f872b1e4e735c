"""Trains the models of role_models.py for a step, and prints the statement of each parameter: roles.py CASE...

A case is ddp, fsdp, zero2 or zero3, then traced or untraced, and then the model, as in zero3_traced_bert.
"""

import json
import os
import sys

import deepspeed
import shims  # noqa: F401
import torch
import torch.distributed as dist
from role_models import ARCHITECTURES
from torch.distributed.fsdp import fully_shard
from trace_orders import without_trace


def train(kind, architecture):
    """Return the attached plan after one step."""
    device = "cuda" if "TEST_GPU" in os.environ else "cpu"
    model, batch = architecture.model().to(device), {key: x.to(device) for key, x in architecture.batch.items()}
    if kind == "fsdp":
        model = fully_shard(model)
    elif kind == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if not kind.startswith("zero"):
        loss = model(**batch)["loss"]
        assert not hasattr(next(model.parameters()), "device_mesh"), "FSDP2 keeps the gathered weights of the root"
        loss.backward()
        optimizer.step()
        return model.relaxed
    zero = {"stage": int(kind[-1]), "reduce_bucket_size": 10**5}
    config = {"train_micro_batch_size_per_gpu": 2, "zero_allow_untested_optimizer": True, "zero_optimization": zero}
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    relaxed = engine.relaxed
    engine.backward(engine(**batch)["loss"])
    engine.step()
    return relaxed


def main():
    if "TEST_GPU" in os.environ:  # The pretended hosts share the GPUs of one machine.
        os.environ["LOCAL_RANK"] = os.environ["RANK"]
        torch.cuda.set_device(int(os.environ["RANK"]))
    deepspeed.init_distributed("nccl" if "TEST_GPU" in os.environ else "gloo")
    for case in sys.argv[1:]:
        kind, tracing, name = case.split("_", 2)
        with without_trace(tracing != "traced"):
            relaxed = train(kind, ARCHITECTURES[name.replace("_", " ")])
        statements = {name: body.statement for name, body in relaxed._worker.scheduled.bodies_by_name.items()}
        relaxed.detach()
        if dist.get_rank() == 0:
            print(f"\ncase {case} {json.dumps({'statements': statements})}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
