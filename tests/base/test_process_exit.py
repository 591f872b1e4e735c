"""A worker of `multiprocessing` that crashes counts as crashed."""

import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG

EXIT = """
import multiprocessing, sys
from relaxc.base.process_exit import at_worker_exit

def work(end):
    at_worker_exit(work, lambda: print(end, flush=True), 0)
    exec(end)

if __name__ == "__main__":
    for end in ("pass", "sys.exit(0)", "sys.exit(3)", "raise ValueError"):
        worker = multiprocessing.get_context(sys.argv[1]).Process(target=work, args=(end,))
        worker.start()
        worker.join()
"""
TRAINING = """
import multiprocessing, sys, torch, relaxc

def train(rank):
    torch.distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=rank, world_size=2)
    model = relaxc.DistributedDataParallel(torch.nn.Linear(4, 4), spec="allreduce")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(9):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        if (rank, step) == (1, 3):
            raise ValueError("a broken sample")

if __name__ == "__main__":
    for rank in range(2):
        multiprocessing.get_context("fork").Process(target=train, args=(rank,)).start()
"""


def run(program: str, folder: Path, argument: object) -> subprocess.CompletedProcess[str]:
    (folder / "script.py").write_text(program)
    command = [sys.executable, folder / "script.py", str(argument)]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG, check=True)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_only_a_worker_that_succeeds_calls_its_exit_functions(method: str, tmp_path: Path) -> None:
    assert run(EXIT, tmp_path, method).stdout.splitlines() == ["pass", "sys.exit(0)"]


@pytest.mark.slow
def test_the_others_dont_take_a_crash_for_the_end_of_a_loop(tmp_path: Path) -> None:
    errors = run(TRAINING, tmp_path, tmp_path / "store").stderr
    assert "RX0603" in errors and "left its loop" not in errors, errors
