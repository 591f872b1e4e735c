"""A script whose optimizer steps copies of the weights is told one true reason why its spec has no effect."""

from pathlib import Path

import pytest
from torchrun import on_two_workers, output_of, start

SCRIPT = """
import torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).bfloat16())
copies = [torch.nn.Parameter(weight.detach().float()) for weight in model.parameters()]
optimizer = torch.optim.SGD(copies, 0.1)
for x in torch.randn(3, 4, dtype=torch.bfloat16):
    model(x).sum().backward()
    for weight, copy in zip(model.parameters(), copies):
        copy.grad, weight.grad = weight.grad.float(), None
    optimizer.step()
    for weight, copy in zip(model.parameters(), copies):
        weight.data.copy_(copy)
torch.distributed.barrier()
"""


@pytest.mark.slow
def test_master_copies_get_one_reason(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SCRIPT)
    output = output_of(start("-m", "relaxc", "run", "--spec", "late_updates", "--", *on_two_workers(script)))
    assert output.count("has no effect") == 1 and "by hand" not in output, output
    assert "steps copies of the parameters, take a spec that only compresses gradients" in output
