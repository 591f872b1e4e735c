"""Runs one Horovod process under MPI. Its command-line argument holds the arguments of `time_library` as JSON."""

import json
import os
import sys

import torch
import torch.distributed as dist

from benchmarks.peers.worker import time_library

if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("gloo", rank=int(os.environ["PMI_RANK"]), world_size=int(os.environ["PMI_SIZE"]))
    result = time_library(**json.loads(sys.argv[1]))
    if dist.get_rank() == 0:
        print(json.dumps(result))
