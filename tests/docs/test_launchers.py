"""The recipes of docs/how-to/launchers.md run on Slurm and on Ray.

The machines are emulated hosts, each with its own name and temporary folder. Each command has its own namespace of
processes, so its daemons end with it.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import ROOT
from waiting import HANG

import relaxc
from relaxc.base.resources import cache_folder
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs" / "how-to" / "launchers.md").read_text()
RECIPES = {
    note: text.replace("relaxc run --", "relaxc run --spec four_bits --")
    for note, text in re.findall(r"<!-- (?:file|not run): ([^\n]*) -->\n```\w+\n(.*?)```", PAGE, re.DOTALL)
}
NAMES = ("login", "node1", "node2")
NAMESPACES = ("unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
MACHINE = """
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf
mount --bind hosts /etc/hosts
mount -t tmpfs tmpfs /run
mkdir /run/tmp
hostname $0
export TMPDIR=/run/tmp
unset GLOO_SOCKET_IFNAME
"""


@dataclass
class Cluster:
    """Three hosts that share `folder`."""

    hosts: Hosts
    folder: Path

    def start(self, name: str, commands: str) -> tuple[subprocess.Popen[bytes], Path]:
        """Start shell commands on a host. Return the process and its log."""
        log = self.folder / f"{name}.{len(self.hosts.processes)}.log"
        script = f"cd {self.folder}\n{MACHINE}\n{commands}\nexit"  # bash stays process 1, which gets no signals
        environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HEAD": self.hosts.address(1),
            "SLURM_CONF": str(self.folder / "slurm.conf"), "RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0",
            "RAY_OVERRIDE_RESOURCES": '{"CPU": 1}', "RAY_AUTH_TOKEN": "0" * 64,
        }  # fmt: skip
        with log.open("w") as file:
            command = [*NAMESPACES, "bash", "-ec", script, name]
            return self.hosts.spawn(NAMES.index(name), command, env=environment, stdout=file, stderr=file), log

    def run(self, name: str, commands: str) -> str:
        """Run shell commands on a host, and return what they have printed."""
        process, log = self.start(name, commands)
        with self.logs_on_failure():
            assert process.wait(HANG) == 0
        return log.read_text()

    @contextmanager
    def logs_on_failure(self) -> Iterator[None]:
        try:
            yield
        except (AssertionError, subprocess.TimeoutExpired) as error:
            pytest.fail(
                "\n".join([repr(error), *(f"--- {p.name}\n{p.read_text()}" for p in self.folder.glob("*.log"))])
            )


@contextmanager
def cluster_in(folder: Path, programs: list[str], remedy: str) -> Iterator[Cluster]:
    if os.geteuid() != 0:
        pytest.skip("hosts with their own names and mounts need root")
    if not all(shutil.which(p) or shutil.which(p, path=Path(sys.executable).parent) for p in programs):
        pytest.skip(f"programs are missing: {remedy}")
    relaxc.compile("four_bits")  # fills the cache before the workers start
    skip_without_hosts()
    with linked_hosts(len(NAMES), Link(1000)) as hosts:
        names = "".join(f"{hosts.address(number)} {name}\n" for number, name in enumerate(NAMES))
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        yield Cluster(hosts, folder)


LOOP = """
    torch.manual_seed(dist.get_rank())
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(3):
        model(torch.randn(64)).square().mean().backward()
        optimizer.step()
    steps, total = model.relaxed.stats()["iterations"], model.module.weight.sum().item()
    print(f"result of {steps} steps on {socket.gethostname()}: {total!r};", flush=True)
"""


def check_training(output: str, machines: list[str]) -> None:
    results = re.findall(r"result of 3 steps on (\w+): (\S+);", output)
    assert sorted(name for name, _ in results) == machines and len({total for _, total in results}) == 1, output
    assert "no effect" not in output, output


# --- Slurm

SLURM_CONF = """
ClusterName=test
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation=/run/slurmctld
SlurmdSpoolDir=/run/slurmd
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
MpiDefault=none
MailProg=/bin/true
GresTypes=gpu
NodeName=node[1-2] CPUs=4 Gres=gpu:4
PartitionName=all Nodes=ALL Default=YES
"""
CONTROLLER = """
mungekey --create --keyfile /run/munge.key
munged --force --key-file /run/munge.key --socket $PWD/munge.socket --pid-file /run/munge.pid \
    --log-file /run/munge.log --seed-file /run/munge.seed
slurmctld -D
"""
NODE = """
for gpu in 0 1 2 3; do mknod /run/gpu$gpu c 1 3; done
until scontrol ping | grep -q UP; do sleep 0.1; done
slurmd -D
"""
DDP_SCRIPT = f"""
import socket, torch, torch.distributed as dist

def train(model):{LOOP}
dist.init_process_group("gloo")
train(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64)))
dist.destroy_process_group()
"""
ONE_WORKER_FOR_EACH_NODE = "on 2 hosts, which act as one worker each, with 3 processes"


@pytest.fixture(scope="module")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """node2 shares the cache with the login node, and node1 has its own plans."""
    folder, programs = tmp_path_factory.mktemp("slurm"), ["slurmctld", "slurmd", "srun", "munged"]
    with cluster_in(folder, programs, "apt-get install slurmctld slurmd slurm-client munge") as cluster:
        (folder / "slurm.conf").write_text(SLURM_CONF.format(folder=folder))
        (folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-3]\n")
        (folder / "train.py").write_text(DDP_SCRIPT)
        (folder / "task.sh").write_text(RECIPES["task.sh"])
        plans = [cache_folder() / kind for kind in ("runs", "plans")]
        cluster.start("login", CONTROLLER)
        cluster.start("node1", "".join(f"mount --mkdir -t tmpfs tmpfs {path}\n" for path in plans) + NODE)
        cluster.start("node2", NODE)
        cluster.run("login", 'until [ "$(sinfo -h -t idle -o %D)" = 2 ]; do sleep 0.2; done')
        yield cluster


def test_a_batch_job_starts_torchrun_on_each_node(slurm: Cluster) -> None:
    (slurm.folder / "job.sh").write_text(RECIPES["job.sh"].replace("--nproc-per-node gpu", "--nproc-per-node 1"))
    output = slurm.run("login", "sbatch --wait --output job.log job.sh; cat job.log")
    check_training(output, ["node1", "node2"])
    assert "attached four_bits on 2 workers" in output and "no process on this host" not in output, output


@pytest.mark.parametrize("place", ["behind srun", "before srun"])
def test_the_tasks_of_a_node_act_as_one_worker_without_torchrun(slurm: Cluster, place: str) -> None:
    output = slurm.run("login", RECIPES[place].replace("--ntasks-per-node=4", "--ntasks=3"))
    check_training(output, ["node1", "node1", "node2"])
    assert ONE_WORKER_FOR_EACH_NODE in output and "no process on this host" not in output, output


COUNTS_SIGNALS = """
import os, signal, socket, time
signals = []
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: signals.append(number))
open(f"started.{os.environ['SLURM_JOB_ID']}.{socket.gethostname()}", "w").close()
while not signals:
    time.sleep(0.01)
time.sleep(2)  # lets a second signal arrive
print("signals:", len(signals), flush=True)
"""


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("srun relaxc run --spec four_bits --", "--signal=USR1"),
        ("srun relaxc run --spec four_bits --", ""),
        ("relaxc run --spec four_bits -- srun", "--signal=USR1"),
        ("exec relaxc run --spec four_bits -- srun", "--signal=USR1 --batch"),
    ],
)
def test_scancel_reaches_each_task_once(slurm: Cluster, command: str, options: str) -> None:
    (slurm.folder / "counts.py").write_text(COUNTS_SIGNALS)
    output = slurm.run(
        "login",
        f"""job=$(sbatch --parsable --nodes=2 --output %j.log --wrap '{command} python counts.py >>signals$SLURM_JOB_ID')
        until [ -e started.$job.node1 -a -e started.$job.node2 ]; do sleep 0.1; done
        scancel {options} $job
        while [ -n "$(squeue -h)" ]; do sleep 0.2; done
        cat signals$job $job.log""",
    )
    assert re.findall(r"signals: (\d+)", output) == ["1", "1"], output


# --- Ray

RAY_SCRIPT = f"""
import os, socket, ray, ray.train.torch, torch, torch.distributed as dist

def print(text, flush, path=os.path.abspath("results")):  # Ray forwards output late, and twice
    with open(path, "a") as file:
        file.write(text)

def train():
    model = ray.train.torch.prepare_model(torch.nn.Linear(64, 64)){LOOP}
ray.init("auto")
run_config = ray.train.RunConfig()
RECIPE
scaling = ray.train.ScalingConfig(num_workers=2, placement_strategy="STRICT_SPREAD")
ray.train.torch.TorchTrainer(train, scaling_config=scaling, run_config=run_config).fit()
"""


@pytest.mark.parametrize("place", ["before ray start", "in the script"])
def test_ray_train_trains_with_an_unchanged_prepare_model(tmp_path: Path, place: str) -> None:
    first, other = (RECIPES[f"on the {nodes} of Ray"] for nodes in ("first node", "other nodes"))
    if place == "in the script":
        first, other = (commands.partition(" -- ")[2] for commands in (first, other))
    recipe = RECIPES["in a script for Ray"] if place == "in the script" else ""
    (tmp_path / "train.py").write_text(RAY_SCRIPT.replace("RECIPE", recipe))
    home = f"export RELAXC_CACHE={cache_folder()} HOME=$PWD\n"  # Ray writes its results to the home folder
    with cluster_in(tmp_path, ["ray"], "pip install 'ray[train]'") as cluster:
        _, log = cluster.start("node2", f"{home}until [ -e head ]; do sleep 0.1; done\n{other}touch other; sleep inf")
        wait = "touch head; until [ -e other ]; do sleep 0.1; done"
        output = cluster.run("node1", f"{home}{first}{wait}\npython train.py; cat results") + log.read_text()
    check_training(output, ["node1", "node2"])
    assert "no process on this host" not in output, output
