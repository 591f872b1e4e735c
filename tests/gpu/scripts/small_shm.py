"""Trains in automatic mode on three GPUs whose /dev/shm has room for a plan's rings, but not for its pairs of workers."""

import os
import shutil

import loops
import torch
import torch._dynamo  # The forked workers then need not import it.
import torch.distributed as dist
from ports import free_port
from simulated_link import simulated_link

import relaxc

GPUS, SPARE_BYTES, STEPS = 3, 15 * 10**6, 10


def leave_room_for_rings():
    """Fill /dev/shm, except for as much as the script's own group has taken, and SPARE_BYTES."""
    _, used, free = shutil.disk_usage("/dev/shm")
    os.posix_fallocate(os.open("/dev/shm/ballast", os.O_CREAT | os.O_WRONLY), 0, free - used - SPARE_BYTES)


def train(rank, port):
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=GPUS)
    dist.barrier()
    if rank == 0:
        leave_room_for_rings()
    with simulated_link("a" * GPUS, wait=1.0) as link:
        model = relaxc.DistributedDataParallel(loops.mlp().cuda(), device_ids=[rank])
        optimizer = loops.sgd(model)
        for step in range(STEPS):
            optimizer.zero_grad()
            loops.loss(model, [part.cuda() for part in loops.batch(rank, step)]).backward()
            optimizer.step()
        weights = sum(weight.sum().item() for weight in model.parameters())
        print(f"finished with {link.plan}: {weights}", *link.lines, sep="\n", flush=True)
    dist.destroy_process_group()


torch.multiprocessing.start_processes(train, (free_port(),), GPUS, start_method="fork")
