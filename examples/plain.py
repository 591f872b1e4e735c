"""A plain training loop without DDP. This command trains with decentralized SGD (D-PSGD):

$ torchrun --master-port 29500 --nproc-per-node 2 examples/plain.py --spec dpsgd
"""

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.nn import functional

import relaxc


def main() -> None:
    arguments = parse_arguments()
    dist.init_process_group("gloo")
    training, held_out = split()
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizer)  # in place of DDP

    for step, (x, y) in enumerate(batches(training, dist.get_rank())):
        if step == arguments.steps:
            break
        loss = functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    with relaxed.consensus():  # every worker holds the averaged model
        report(model, held_out)
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
