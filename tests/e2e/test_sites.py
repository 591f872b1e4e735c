"""The guide's recipe for two sites sends the bytes of two hosts between them, and trains the same model."""

import json
import re
import shutil
import subprocess
import sys
from os import environ
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import ROOT
from forked_python import search_path
from waiting import HANG

import relaxc

pytestmark = pytest.mark.slow

(RECIPE,) = re.findall(r"(?ms)^RELAXC_HOST=.*?train.py$", (ROOT / "docs/how-to/multi-host.md").read_text())
SCRIPT = r"""
import json, re, subprocess, torch, torch.distributed as dist

def sent_to_other_site():
    '''Read the kernel's counters. The first half of the hosts is one site, and host n has the address ending in n + 1.'''
    dist.barrier()
    sockets = subprocess.check_output(["ss", "-tinOH"], text=True)
    found = re.findall(r"\S+:\d+ +\S+\.(\d+)\]?:\d+ .*bytes_acked:(\d+)", sockets)
    total = torch.tensor(sum(int(size) for host, size in found if 2 * (int(host) - 1) // hosts != site))
    dist.all_reduce(total)
    return total.item()

dist.init_process_group("gloo")
hosts = dist.get_world_size()
site = 2 * dist.get_rank() // hosts
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(500, 500))
optimizer = torch.optim.SGD(model.parameters(), 1, momentum=0.9)
torch.manual_seed(site)
for step in range(24):
    if step == 8:
        before = sent_to_other_site()
    model(torch.randn(8, 500)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
sent = sent_to_other_site() - before
if dist.get_rank() == 0:
    json.dump([sent, model.module.weight[0].tolist()], open("result.json", "w"))
"""


def train(folder: Path, spec: str, hosts: int, site: str) -> tuple[int, list[float]]:
    """Return the bytes between the sites in 16 steps, and a row of the weights. The hosts of a site share their data."""
    recipe = RECIPE.replace("late_updates", spec).replace("--nnodes 4", f"--nnodes {hosts}")
    on_host = f"N=$RANK FIRST=$MASTER_ADDR SITE={site}\n{recipe}"
    command = ["hosts", "--hosts", str(hosts), "--network", "1Gbps", "--", "bash", "-c", on_host]
    variables = environ | {"PATH": search_path()}
    subprocess.run([sys.executable, "-m", "relaxc", *command], cwd=folder, env=variables, timeout=HANG, check=True)
    return tuple(json.loads((folder / "result.json").read_text()))


@pytest.mark.parametrize("spec", ["late_updates", "four_bits"])
def test_two_sites_send_the_bytes_of_two_hosts(spec: str, tmp_path: Path) -> None:
    skip_without_hosts()
    if not shutil.which("ss"):
        pytest.skip("needs iproute2")
    relaxc.compile(spec)
    (tmp_path / "train.py").write_text(SCRIPT)
    of_two_hosts, expected = train(tmp_path, spec, 2, "$RANK")
    of_four_hosts, _ = train(tmp_path, spec, 4, "$RANK")
    of_sites, weights = train(tmp_path, spec, 4, "$((RANK / 2))")
    print(of_two_hosts, of_four_hosts, of_sites)
    assert of_sites == pytest.approx(of_two_hosts, rel=0.1) and of_four_hosts > 1.8 * of_sites > 0
    assert weights == pytest.approx(expected, abs=2e-3)
