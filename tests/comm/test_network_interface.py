"""Workers find their network interface on hosts whose names resolve to 127.0.1.1, as on Debian and Ubuntu."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import loops
import pytest
from emulated_hosts import skip_without_hosts
from families import Training, join
from forked_python import forked_python
from pool import Pool
from ports import free_port
from waiting import HANG

import relaxc
from relaxc.cli.main import status
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

SCRIPT = """
import os, sys, torch, torch.distributed as dist
import relaxc

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
if sys.argv[1] == "membership":
    membership = relaxc.membership(f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}", min_workers=2)
    model = relaxc.DistributedDataParallel(model, spec="four_bits", membership=membership)
elif sys.argv[1] == "unchanged":
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
else:  # NCCL finds its interface by itself. Here Gloo with the variable stands for it.
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    dist.init_process_group("gloo")
    del os.environ["GLOO_SOCKET_IFNAME"]
    if sys.argv[1] == "firewall":
        os.system('''nft "add table ip t; add chain ip t in { type filter hook input priority 0; }
            add rule ip t in tcp flags == syn tcp dport != 29500 reject with tcp reset" ''')
    model = relaxc.DistributedDataParallel(model, spec="four_bits")
torch.manual_seed(int(os.environ["RANK"]))
for _ in range(3):
    model(torch.randn(4)).backward()
    optimizer.step()
print("weights", model.module.weight.tolist(), flush=True)
model.relaxed.detach()
"""
ON_DEBIAN = 'mount --bind "$0" /etc/hosts && unset GLOO_SOCKET_IFNAME && exec "$@"'
HOLD_STORE = "import os, relaxc.elastic.store as s; store = s.serve(int(os.environ['MASTER_PORT']))"


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    relaxc.compile("four_bits")  # fills the cache before the workers start
    skip_without_hosts()
    with linked_hosts(2, Link(1000)) as made:
        yield made


def train(hosts: Hosts, folder: Path, kind: str) -> list[str]:
    """Return the output of both hosts. Host 0 knows the store by its own name."""
    (folder / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {socket.gethostname()}\n")
    prefix = [sys.executable, "-m", "relaxc", "run", "--spec", "four_bits", "--"] if kind == "unchanged" else []
    workers = []
    for rank, own in enumerate([{"MASTER_ADDR": socket.gethostname()}, {}]):
        script = HOLD_STORE + SCRIPT if (kind, rank) == ("membership", 0) else SCRIPT
        command = ["unshare", "--mount", "sh", "-c", ON_DEBIAN, str(folder / "hosts"), *prefix, sys.executable]
        environment = hosts.rendezvous(rank, hosts.free_port()) | own
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        workers.append(hosts.spawn(rank, [*command, "-c", script, kind], env=environment, **streams))
    return [worker.communicate(timeout=HANG)[0].decode() for worker in workers]


STARTS = """
import torch.distributed as dist
import relaxc.comm.failure_detector

relaxc.comm.failure_detector.LONG_WAIT = 0
dist.init_process_group("gloo")
"""


@pytest.mark.slow
@pytest.mark.parametrize("lacking", [0, 1], ids=["on the host of the store", "on the other host"])
def test_a_host_that_lacks_relaxc_run_is_named_with_this_cause(hosts: Hosts, lacking: int) -> None:
    script, rank = [*forked_python(), "-c", STARTS], 1 - lacking
    hosts.spawn(lacking, script, env=hosts.rendezvous(lacking, hosts.free_port()))
    command = [sys.executable, "-m", "relaxc", "run", "--", *script]
    worker = hosts.spawn(rank, command, env=hosts.rendezvous(rank, hosts.free_port()), stderr=subprocess.PIPE)
    with worker.stderr:
        line = next(line for line in map(bytes.decode, worker.stderr) if "has waited" in line)
    assert f"in init_process_group for rank {lacking}. " in line and "without `relaxc run`" in line


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["unchanged", "wrapper", "membership"])
def test_two_hosts_train_without_any_variable(hosts: Hosts, tmp_path: Path, kind: str) -> None:
    outputs = train(hosts, tmp_path, kind)
    first, second = ([line for line in output.splitlines() if line.startswith("weights")] for output in outputs)
    assert first and first == second, "\n".join(outputs)


@pytest.mark.slow
def test_a_worker_that_can_not_be_reached_is_named_with_its_address(hosts: Hosts, tmp_path: Path) -> None:
    """Both hosts refuse connections, since Gloo may connect in either direction."""
    if shutil.which("nft") is None:
        pytest.skip("the firewall nft is not installed")
    named = [f"rank {1 - rank} can't connect to rank {rank} at {hosts.address(rank)}:" for rank in (0, 1)]
    for output in train(hosts, tmp_path, "firewall"):
        assert "RX0602" in output and any(text in output for text in named), output


@pytest.mark.parametrize(("named", "chosen"), [("l", "lo"), ("=absent0,lo", "lo"), ("=l", ""), ("^absent0,lo", "")])
def test_the_variable_of_nccl_names_an_interface(monkeypatch: pytest.MonkeyPatch, named: str, chosen: str) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", named)
    with socket.create_server(("127.0.0.1", 0)) as store:
        status(["doctor", "--store", f"127.0.0.1:{store.getsockname()[1]}"])
    assert os.environ["GLOO_SOCKET_IFNAME"] == chosen


def test_the_variable_of_gloo_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "named0")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    with socket.create_server(("127.0.0.1", 0)) as store:
        status(["doctor", "--store", f"127.0.0.1:{store.getsockname()[1]}"])
    assert os.environ["GLOO_SOCKET_IFNAME"] == "named0"


def with_a_list(rank: int, workers: int, family: str, port: int | None) -> None:
    with patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo,lo"):
        training = Training(family, port and join(rank, workers, port))
        for iteration in range(4):
            training.step(iteration)
        if port is None:
            with training.relaxed.consensus():
                loops.same(*loops.everywhere(loops.weights(training.model), workers))
        training.relaxed.detach()
        assert training.relaxed.iterations == 4 and os.environ["GLOO_SOCKET_IFNAME"] == "lo,lo"


@pytest.mark.parametrize(("family", "is_elastic"), [("compressed", False), ("asynchronous", False), ("local", True)])
def test_the_variable_may_list_several_interfaces(pool: Pool, family: str, is_elastic: bool) -> None:
    pool.run(with_a_list, 2, family, free_port() if is_elastic else None)
