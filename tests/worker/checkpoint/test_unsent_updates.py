"""If all ranks resume from rank 0's checkpoint, they keep a part of its unsent updates, and the log says what is lost."""

from pathlib import Path

import loops
import pytest
import torch
import torch.distributed as dist
from checkpoint_guide import GUIDE
from log_lines import logged
from pool import Pool

STEPS, LR = 24, 0.5
SLOPES = torch.linspace(0, 1, 256).square()
"""The gradient of all ranks in the first step. One bit can't send it at once."""
SIGNS = """
algorithm signs {
  state common = weight
  step
  common += mean(weight - common, compress = 1bit, route = gather)
  weight = common
}
relax with signs
"""


def life(rank: int, _workers: int, file: Path, resumes: bool) -> tuple[torch.Tensor, list[str]]:
    """Make one large step and save, or else load. Then let the plan send what is left, and return the weights."""
    model = torch.nn.Linear(len(SLOPES), 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), LR)
    loops.load(file, model, optimizer)
    dist.barrier()
    with logged() as lines:
        relaxed = loops.plan(SIGNS).attach(model, optimizer)
        for step in range(resumes, STEPS):
            model(SLOPES if step == 0 else 1e-6 * SLOPES).backward()
            optimizer.step()
            optimizer.zero_grad()
            if (rank, step) == (0, 0):
                loops.save(file, model, optimizer)
    relaxed.detach()
    return model.weight.detach(), lines


@pytest.mark.parametrize(("workers", "share"), [(2, 0.75), pytest.param(3, 0.5, marks=pytest.mark.slow)])
def test_unsent_updates_of_rank_0_still_arrive(pool: Pool, tmp_path: Path, workers: int, share: float) -> None:
    """Rank 0 keeps all of them, unless the world size has changed. Each other rank takes half."""
    (expected, _), _ = pool.run(life, 2, file := tmp_path / "saved.pt", False)
    resumed, saved = pool.run(life, workers, file, True), torch.load(file)[0]["weight"]
    assert (resumed[0][0] - saved).norm() / (expected - saved).norm() == pytest.approx(share, abs=0.05)
    (line,) = (line for line in resumed[0][1] if "resumes" in line)
    assert "updates that the other ranks hadn't sent yet are lost" in line
    assert '"Resume exactly" in the guide "Save and resume"' in line and "\n## Resume exactly\n" in GUIDE
