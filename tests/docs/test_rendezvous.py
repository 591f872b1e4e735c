"""The commands for several hosts work, and avoid torchrun's c10d rendezvous, which unpickles from an open port."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import ROOT
from waiting import HANG

from relaxc.cli.network_report import HOW_TO_START
from relaxc.tools.hosts.hosts import Link, linked_hosts

pytestmark = pytest.mark.slow

SCRIPT = """
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
print(f"{dist.get_world_size()} ranks have met", flush=True)
dist.destroy_process_group()
"""


def command_in(page: str, start: str) -> str:
    return re.search(rf"^{start}.*", (ROOT / "docs/how-to" / page).read_text(), re.MULTILINE)[0]


COMMANDS = {
    "training": (command_in("multi-host.md", "relaxc run -- torchrun"), "2 ranks have met"),
    "doctor": (command_in("multi-host.md", "torchrun").replace("--nnodes 4", "--nnodes 2"), "--hosts 2 --network"),
    "hint": (HOW_TO_START.splitlines()[-1], "--hosts 2 --network"),
    "spot machines": (command_in("spot-machines.md", "STORE=").replace(" gpu ", " 1 "), "1 ranks have met"),
    "elastic FSDP2": (
        re.sub(r"examples/\S+", "train.py", command_in("sharded-models.md", "STORE=")),
        "2 ranks have met",
    ),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_runs_with_the_static_rendezvous(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_without_hosts()
    command, result = COMMANDS[name]
    assert "c10d" not in command
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with linked_hosts(2, Link(100)) as hosts, Path("log").open("a") as log:
        variables = {"PATH": path, "FIRST": hosts.address(0), "LOGLEVEL": "INFO"}
        started = [
            hosts.spawn(n, ["bash", "-c", command], env=variables | {"N": str(n)}, stdout=log, stderr=subprocess.STDOUT)
            for n in range(2 if "--nnodes" in command else 1)
        ]
        statuses = [process.wait(HANG) for process in started]
    output = Path("log").read_text()
    assert not any(statuses) and result in output, output
    assert re.findall(r"rdzv_backend +: (\w+)", output) == ["static"] * len(started), output
