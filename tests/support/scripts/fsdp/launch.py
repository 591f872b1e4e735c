"""Starts a script as torchrun does, but imports its libraries only once: launch.py MODULE,... SCRIPT ARGUMENT...

Under `relaxc hosts` each host has 2 of the 4 processes. Otherwise this machine has all 4, and pretends to be 2 hosts.
"""

import importlib
import os
import runpy
import sys

from ports import free_port

HOST = os.environ.get("RANK")


def work(index):
    rank = index if HOST is None else 2 * int(HOST) + index
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank % 2), GROUP_RANK=str(rank // 2), RELAXC_HOST=str(rank // 2))
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")


if HOST is None:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
os.environ.update(WORLD_SIZE="4", LOCAL_WORLD_SIZE="2", TORCHELASTIC_RUN_ID="test", OMP_NUM_THREADS="1")
os.environ["HF_HOME"] = os.path.abspath("cache")  # noqa: PTH100
for module in sys.argv[1].split(","):
    importlib.import_module(module)
importlib.import_module("torch.multiprocessing").start_processes(
    work, nprocs=4 if HOST is None else 2, start_method="fork"
)
