"""No command that a user copies lets torchrun choose its c10d rendezvous, which unpickles from an open port."""

import re
from pathlib import Path

from folders import ROOT

SHOWN_TO_USERS = ("README.md", "docs/**/*.md", "examples/*.*", "relaxc/**/*.py")
COMMAND = re.compile(r"torchrun (?:--|\S+\.py)(?:.*\\\n)*.*")
NAMES_ITS_RENDEZVOUS = re.compile(r"--master-port|--rdzv-endpoint|--nnodes [2-9] ")
"""torchrun falls back to c10d only on one host."""


def unsafe_commands(path: Path) -> list[str]:
    text = re.sub(r"^.*relaxc hosts .*", "", path.read_text(), flags=re.MULTILINE)  # It sets the port itself.
    return [command for command in COMMAND.findall(text) if not NAMES_ITS_RENDEZVOUS.search(command)]


def test_each_command_gives_torchrun_a_port() -> None:
    found = {str(path): unsafe_commands(path) for pattern in SHOWN_TO_USERS for path in ROOT.glob(pattern)}
    assert not {path: commands for path, commands in found.items() if commands}, "add --master-port 29500"
