"""Gradient accumulation, mixed precision with loss scaling, and gradient clipping:

$ torchrun --master-port 29500 --nproc-per-node 2 examples/accumulate_amp_clip.py
"""

from contextlib import nullcontext

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.nn import functional

import relaxc

MICRO_BATCHES = 4


def main() -> None:
    arguments = parse_arguments()
    dist.init_process_group("gloo")
    training, held_out = split()
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu")
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizer, scaler=scaler)

    source = batches(training, dist.get_rank())
    for _ in range(arguments.steps):
        for micro in range(MICRO_BATCHES):
            x, y = next(source)
            last = micro == MICRO_BATCHES - 1
            with nullcontext() if last else relaxed.no_sync():  # one exchange for the sum of all micro-batches
                with torch.autocast("cpu", dtype=torch.float16):
                    loss = functional.cross_entropy(model(x).float(), y) / MICRO_BATCHES
                scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # clips the averaged gradient
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    with relaxed.consensus():
        report(model, held_out)
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
