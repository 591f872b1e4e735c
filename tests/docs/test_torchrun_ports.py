"""No command that a user copies lets torchrun choose its c10d rendezvous, which unpickles from an open port."""

import re

import pytest
from folders import ROOT

SHOWN_TO_USERS = (
    "README.md", "CONTRIBUTING.md", "docs/**/*.md", "benchmarks/**/*.md", "examples/*.*", "relaxc/**/*.py",
    "tests/gpu/README.md", "tests/gpu/run.py",
)  # fmt: skip
COMMAND = re.compile(r"(?:torchrun|torch\.distributed\.run) +(?:-|\$|\.\.\.|\S+\.py)[^\n&;|]*")
NAMES_ITS_RENDEZVOUS = re.compile(r"--master-port|--rdzv-endpoint|--nnodes [2-9] ")
"""torchrun falls back to c10d only on one host."""


def unsafe_commands(text: str) -> list[str]:
    text = re.sub(r"relaxc hosts .*", "", text.replace("\\\n", ""))  # It sets the port itself.
    return [each for each in COMMAND.findall(text) if "--standalone" in each or not NAMES_ITS_RENDEZVOUS.search(each)]


def test_each_command_gives_torchrun_a_port() -> None:
    found = {str(path): unsafe_commands(path.read_text()) for pattern in SHOWN_TO_USERS for path in ROOT.glob(pattern)}
    assert not {path: commands for path, commands in found.items() if commands}, "add --master-port 29500"


@pytest.mark.parametrize(
    "command",
    [
        "torchrun train.py && torchrun --master-port 29500 train.py",
        "torchrun \\\n    --nproc-per-node 2 train.py",
        "torchrun -m package.train",
        "torchrun $OPTIONS train.py",
        "torchrun ... train.py",
        "torchrun --standalone --master-port 29500 train.py",
        "python -m torch.distributed.run --nproc-per-node 2 train.py",
    ],
)
def test_a_command_without_a_port_is_found(command: str) -> None:
    assert len(unsafe_commands(command)) == 1
