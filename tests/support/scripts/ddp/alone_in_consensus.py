"""Only rank 0 enters consensus(), and the other rank exits: alone_in_consensus.py SPEC"""

import sys

import loops
import torch.distributed as dist

import relaxc
from relaxc.errors import ExchangeError

dist.init_process_group("gloo")
model = relaxc.DistributedDataParallel(loops.mlp(), spec=sys.argv[1])
optimizer = loops.sgd(model)
for iteration in range(5):
    loops.step(model, optimizer, dist.get_rank(), iteration)
dist.barrier()
if dist.get_rank() == 0:
    try:
        with model.relaxed.consensus():
            pass
    except ExchangeError as error:
        print(error)
