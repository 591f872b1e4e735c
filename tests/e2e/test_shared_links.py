"""The link of an emulated host with several processes carries about the bytes of a host with one process."""

import json
import subprocess
import sys

import pytest
from emulated_hosts import skip_without_hosts
from forked_python import forked_python
from waiting import HANG

import relaxc

SPECS = (
    "allreduce",
    "bf16",
    "four_bits",
    "compress=4bit,delay=1",
    "late_updates",
    "late_signs",
    "relax updates { every = 4 }",
)
LAYOUTS = ("ab", "aabb", "ababa")
"""The host of each rank. No variable tells relaxc about them."""
HOST = """
import json, os, sys
import torch, torch._dynamo
import torch.distributed as dist
import relaxc

def sent_on_link():
    with open("/proc/self/net/dev") as table:  # 8 columns about received data precede the bytes sent
        return int(table.read().partition("eth0:")[2].split()[8])

def train(plan, worker_per):
    torch.manual_seed(0)
    model = torch.nn.Linear(1000, 1000)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    relaxed = plan.attach(model, optimizer, worker_per=worker_per)
    relaxed.metrics()
    dist.barrier()
    before = sent_on_link()
    dist.barrier()  # no process sends before all have read the counter
    for _ in range(8):
        optimizer.zero_grad()
        model(torch.ones(2, 1000)).sum().backward()
        optimizer.step()
    relaxed.detach()
    dist.barrier()
    return sent_on_link() - before, relaxed.metrics()["host_bytes"]

def work(layout, rank, port):
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(len(layout)), MASTER_PORT=str(port))
    dist.init_process_group("gloo")
    for spec, plan in plans.items():
        sent = train(plan, "host" if spec == "allreduce" else "auto")
        if rank == 0:
            print(json.dumps([spec, layout, *sent]), flush=True)
    dist.barrier()
    os._exit(0)

del os.environ["LOCAL_WORLD_SIZE"]
specs, layouts = json.loads(sys.argv[1])
plans, host = {spec: relaxc.compile(spec) for spec in specs}, "ab"[int(os.environ["RANK"])]
for port, layout in enumerate(layouts, 29600):
    children = [os.fork() or work(layout, rank, port) for rank, name in enumerate(layout) if name == host]
    assert not any(os.waitpid(child, 0)[1] for child in children)
"""


@pytest.mark.optimized
@pytest.mark.slow
def test_a_host_sends_the_bytes_of_one_worker() -> None:
    skip_without_hosts()
    for spec in SPECS:
        relaxc.compile(spec)  # fill the cache before the hosts start
    command = [sys.executable, "-m", "relaxc", "hosts", "--network", "10Gbps", "--", *forked_python(), "-c", HOST]
    done = subprocess.run(
        [*command, json.dumps([SPECS, LAYOUTS])], capture_output=True, text=True, timeout=3 * HANG, check=False
    )
    assert done.returncode == 0, done.stderr
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    print(*lines, sep="\n")
    alone = {spec: on_link for spec, layout, on_link, _ in lines if layout == "ab"}
    assert len(lines) == len(SPECS) * len(LAYOUTS)
    for spec, layout, on_link, reported in lines:
        assert reported <= on_link <= 1.2 * min(alone[spec], reported), (spec, layout)
