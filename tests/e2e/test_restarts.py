"""An unchanged script goes on after a restart by torchrun, also with one host fewer (docs/how-to/failed-worker.md)."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import DDP_SCRIPTS, ROOT
from ports import free_port
from torchrun import output_of
from torchrun import start as start_python
from waiting import HANG

from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs" / "how-to" / "failed-worker.md").read_text()
COMMAND = re.findall(r"<!-- not run: on three hosts -->\n```sh\n(.*?)```", GUIDE, re.DOTALL)[0]
assert "relaxc run -- " in COMMAND
SCRIPT = DDP_SCRIPTS / "restarts.py"


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    skip_without_hosts()
    with linked_hosts(3, Link(1000)) as made:
        yield made


def start(hosts: Hosts, host: int, spec: str | None, folder: Path) -> subprocess.Popen[bytes]:
    """The last host holds torchrun's rendezvous, and the first host gets rank 0."""
    command = COMMAND.replace("train.py", str(SCRIPT)).replace("HOST0", hosts.address(2))
    if spec is not None:
        command = command.replace("relaxc run --", f"relaxc run --spec {spec} --")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1",
        "PET_LOCAL_ADDR": hosts.address(host),  # the emulated hosts have one name
        "PET_RDZV_CONF": f"is_host={int(host == 2)},last_call_timeout=1",
    }  # fmt: skip
    with (folder / f"host{host}.log").open("w") as log:
        return hosts.spawn(host, ["bash", "-c", f"cd {folder}\n{command}"], env=environment, stdout=log, stderr=log)


@pytest.mark.parametrize("spec", [None, "two_bits", "late_updates"])
def test_two_hosts_go_on_from_the_checkpoint_of_the_script(hosts: Hosts, spec: str | None, tmp_path: Path) -> None:
    statuses = [process.wait(HANG) for process in [start(hosts, host, spec, tmp_path) for host in range(3)]]
    logs = [(tmp_path / f"host{host}.log").read_text() for host in range(3)]
    assert statuses == [-signal.SIGKILL, 0, 0], "\n".join(logs)
    reports = [re.findall(r"^step (\d+ with \d) workers: loss (\S+)$", log, re.MULTILINE) for log in logs]
    of_rank_0, *of_others = ({when: float(loss) for when, loss in report} for report in reports)
    for losses in of_others:  # They go on from the weights that rank 0 has saved.
        assert losses["0 with 3"] > of_rank_0["30 with 3"] == losses["30 with 2"] > losses["60 with 2"]
    assert re.search(rf"attached {spec}\S* on 2 workers" if spec else r"steps 1 to \d+: torch's DDP", logs[1])


FAILS_ONCE = """
import os, torch, torch.distributed as dist
from waiting import until

os.environ["TORCH_GLOO_LAZY_INIT"] = "1"  # With the wait below, torch's own group reads no address of the first attempt.
dist.init_process_group("gloo")
rank, attempt = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
open(f"started.{attempt}.{rank}", "w").close()
until(lambda: os.path.exists(f"started.{attempt}.{1 - rank}"))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters())
if (attempt, rank) == (1, 1):
    until(lambda: os.path.exists("rank 0 trains"))
for step in range(4):
    if (attempt, rank) == (1, 0):
        open("rank 0 trains", "w").close()
    model(torch.randn(4, 8)).sum().backward()
    optimizer.step()
    if (attempt, rank, step) == (0, 1, 2):
        os._exit(1)
print(f"attempt {attempt} ends with {model.module.weight.sum().item()!r};", flush=True)
dist.destroy_process_group()
"""


def test_restarted_workers_train_on_the_store_of_their_predecessors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(FAILS_ONCE)
    launcher = f"-m torch.distributed.run --nproc-per-node 2 --max-restarts 1 --master-port {free_port()} train.py"
    command = ["-m", "relaxc", "run", "--spec", "four_bits", "--", sys.executable, *launcher.split()]
    output = output_of(start_python(*command))
    first, second = re.findall(r"attempt \d ends with \S+;", output)
    assert first == second and output.count("attached four_bits on 2 workers") == 2, output
