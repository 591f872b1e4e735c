"""MuLoCo (Therien et al. 2025): DiLoCo with Muon as the inner optimizer, and 2-bit pseudo-gradients.

$ torchrun --master-port 29500 --nproc-per-node 2 examples/muloco.py
"""

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.nn import functional

import relaxc

SPEC = "relax with muloco { period = 10, rate = 1, momentum = 0.3 }"
"""Long runs use the defaults, `period = 30`, `rate = 0.7` and `momentum = 0.8`."""


def main() -> None:
    arguments = parse_arguments(SPEC)
    dist.init_process_group("gloo")
    training, held_out = split()
    model = classifier()
    matrices = [p for p in model.parameters() if p.ndim == 2]
    others = [p for p in model.parameters() if p.ndim != 2]
    optimizers = [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=0.003)]
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizers)

    for step, (x, y) in enumerate(batches(training, dist.get_rank())):
        if step == arguments.steps:
            break
        functional.cross_entropy(model(x), y).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()

    with relaxed.consensus():
        report(model, held_out)
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
