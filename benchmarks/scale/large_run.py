"""Runs a plain DDP script under `relaxc run` on up to 128 ranks of emulated hosts, and counts the bytes on the links.

The script is this module. It forks its ranks, since 128 processes of torchrun would each import torch.
"""

import json
import subprocess
import sys
import tempfile
from collections import Counter
from functools import partial
from itertools import pairwise
from pathlib import Path
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.scale.crowd import Meter, crowded, of_all_ranks, socket_counts
from benchmarks.support.identity import AUTOMATIC
from benchmarks.support.results import Results, Row
from benchmarks.support.traffic import parse_traffic
from benchmarks.support.workers import on_workers
from relaxc.autotune.builds import build_default_plans
from relaxc.tools.hosts.hosts import INTERFACE

RESULTS = Results.beside(__file__)
CLUSTERS = ((32, 1, "4Mbps, 1ms"), (16, 8, "2Mbps, 50ms"))
"""The hosts, the ranks on each host, and the link. The link is the bottleneck, rather than the two cores."""
TOKENS, WIDTH = 2048, 256
STEPS = 14
"""The first steps run with DDP. The trial of the plan ends before the last step."""


def counts() -> Counter[str]:
    """Return the counts of this rank's sockets, and the bytes that its host has sent, with all headers."""
    return socket_counts() + Counter(link=parse_traffic(Path("/proc/self/net/dev").read_text(), INTERFACE).sent)


def train(per_host: int, meter: Meter) -> Row:
    """Train a small language model with torch's DDP. Nothing here knows of relaxc."""
    torch.manual_seed(0)
    layers = nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers), init_sync=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank())
    marks = [meter.counts()]
    for _ in range(STEPS):
        model(torch.randint(TOKENS, (16,))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        marks.append(meter.counts())
    weights = crc32(nn.utils.parameters_to_vector(model.parameters()).detach().numpy().data)
    ranks = of_all_ranks((weights, marks[-1]["sockets"] - marks[0]["sockets"], [mark["link"] for mark in marks]))
    sent = [sum(links[step] for _, _, links in ranks[::per_host]) for step in range(STEPS + 1)]
    return {
        "distinct_weights": len({weights for weights, _, _ in ranks}),
        "sockets": max((sockets for _, sockets, _ in ranks), default=0),
        "bytes_of_steps": [after - before for before, after in pairwise(sent)],
    }


def under_relaxc_run(hosts: int, per_host: int, network: str) -> Row:
    build_default_plans()
    with tempfile.TemporaryDirectory() as folder:
        result, report = Path(folder, "result.json"), Path(folder, "report.json")
        script = [sys.executable, "-m", __name__, str(hosts), str(per_host), network, str(result)]
        subprocess.run([sys.executable, "-m", "relaxc", "run", "--report", report, "--", *script], check=True)
        return {"plans": json.loads(report.read_text())["plans"], **json.loads(result.read_text())}


def measure() -> None:
    for hosts, per_host, network in CLUSTERS:
        run = partial(under_relaxc_run, hosts, per_host, network)
        RESULTS.measure(run, AUTOMATIC, hosts=hosts, per_host=per_host, network=network)


def main(hosts: int, per_host: int, network: str, result: Path) -> None:
    workers = hosts * per_host
    with crowded():
        row = on_workers(partial(train, per_host, Meter(workers, counts)), workers, network, per_host)
    result.write_text(json.dumps(row))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
