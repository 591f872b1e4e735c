"""The commands of docs/how-to/internet.md take hosts behind NAT to a running job."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from folders import DDP_SCRIPTS, ROOT
from torchrun import output_of, start
from waiting import HANG

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs" / "how-to" / "internet.md").read_text()
COMMANDS = re.findall(r"<!-- not run: on hosts? ([^\n]*) -->\n```sh\n(.*?)```", GUIDE, re.DOTALL)
"""The machines of each block, and its commands."""
OVER_SSH = re.findall(r"<!-- not run: in ([^\n]*containers?) -->\n```sh\n(.*?)```", GUIDE, re.DOTALL)
PACKAGES = {
    "unshare": "util-linux", "ip": "iproute2", "nft": "nftables", "sysctl": "procps", "wg-quick": "wireguard-tools",
    "wireguard-go": "wireguard-go", "sshd": "openssh-server", "proxychains4": "proxychains4", "danted": "dante-server",
}  # fmt: skip
NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

WAIT = """
wait_for() { for file in "$@"; do until [ -e $file ]; do sleep 0.05; done; done; }
"""
COPY_KEYS = "KEY1=$(cat output0.1) KEY2=$(cat output0.2) KEY3=$(cat output0.3)"
WAIT_FOR_STORE = "until (: </dev/tcp/10.44.0.1/29601) 2>/dev/null; do sleep 0.2; done"
MISTAKES = """
wait_for stranger
check() { name=$1; shift; "$@" >$name 2>&1 || echo "status $?" >>$name; }
check without_tunnel relaxc doctor --store 198.51.100.254:29500
check wrong_interface env GLOO_SOCKET_IFNAME=lo relaxc doctor --store $STORE
nft 'add table ip firewall
  add chain ip firewall in { type filter hook input priority 0; }
  add rule ip firewall in tcp flags == syn reject'
check with_firewall relaxc doctor --store $STORE
"""
"""Run on machine 3 after the job."""
OTHER_ADDRESS = "(: </dev/tcp/172.17.0.2/29600) 2>other_address || true"
"""Run on machine 1 after the job."""
DDP_SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for _ in range(5):
    model(torch.randn(64)).square().mean().backward()
    optimizer.step()
print(f"result of {dist.get_world_size()} workers: {model.module.weight.sum().item()!r}", flush=True)
dist.destroy_process_group()
"""
MEMBER_SCRIPT = """
import os

import torch

import relaxc

membership = relaxc.membership(os.environ["STORE"], min_workers=3)

model = torch.nn.Linear(64, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
plan = relaxc.compile("relax updates { every = 10, compress = 4bit }")
relaxed = plan.attach(model, optimizer, membership=membership)
while relaxed.iterations < 100:
    x = torch.randn(32, 64)
    torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
    optimizer.step()
    optimizer.zero_grad()
print(f"{membership.workers} workers, mean weight {model.weight.mean().item():.6f}")
relaxed.detach()
"""
"""Runs on each machine after the job, with the store that the guide has started."""


def script(machine: int) -> str:
    """The commands of one machine. Between two blocks it waits for the others, as a person with three shells does."""
    lines = [WAIT]
    for step, (machines, commands) in enumerate(COMMANDS):
        if str(machine) in machines:
            lines += [WAIT_FOR_STORE] if "--store" in commands else []
            lines.append(f"{{\n{commands}}} >output{step}.{machine}")
        lines += [f"touch done{step}.{machine}", f"wait_for done{step}.{{1,2,3}}", COPY_KEYS]
    lines.append(f"python member.py >member{machine}")
    return "\n".join([*lines, {1: OTHER_ADDRESS, 2: "", 3: MISTAKES}[machine]])


def skip_without(*tools: str) -> None:
    if os.geteuid() != 0:
        pytest.skip("network namespaces with NAT need root")
    if missing := [PACKAGES[tool] for tool in ("unshare", "ip", "nft", "sysctl", *tools) if shutil.which(tool) is None]:
        pytest.skip(f"programs are missing: apt-get install {' '.join(missing)}")
    probe = "ip link add name one type veth peer name two && nft add table ip nat && test -c /dev/net/tun"
    if subprocess.run([*NAMESPACES, "sh", "-c", probe], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no namespaces with NAT and TUN devices")


def run_machines(folder: Path, scripts: list[str]) -> dict[str, str]:
    """Run a script on each of the three machines, and return the files that they have written."""
    for machine, text in enumerate(scripts, 1):
        (folder / f"machine{machine}.sh").write_text(text)
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "COLUMNS": "200"}
    command = ["timeout", "--signal=KILL", str(HANG), *NAMESPACES, "bash", str(Path(__file__).with_name("internet.sh"))]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    files = {path.name: path.read_text() for path in sorted(folder.iterdir()) if path.is_file()}
    assert done.returncode == 0, "\n".join([done.stderr, *(text for name, text in files.items() if ".sh" not in name)])
    return files


def test_the_guide_ends_with_a_job_and_its_doctor_finds_the_usual_mistakes(tmp_path: Path) -> None:
    """This is one test, so that the machines are made only once if tests run in parallel."""
    skip_without("wg-quick", "wireguard-go")
    (tmp_path / "train.py").write_text(DDP_SCRIPT)
    (tmp_path / "member.py").write_text(MEMBER_SCRIPT)
    outputs, last = run_machines(tmp_path, [script(machine) for machine in (1, 2, 3)]), len(COMMANDS) - 1
    (result,) = {outputs[f"output{last}.{machine}"] for machine in (1, 2, 3)}
    assert result.startswith("result of 3 workers") and "steps 1 to " in outputs["machine1.log"]
    (result,) = {outputs[f"member{machine}"] for machine in (1, 2, 3)}
    assert re.fullmatch(r"3 workers, mean weight [01]\.\d+\n", result) and float(result.split()[-1]) > 0.5
    shown = re.findall(r"```text\n(.*?)```", GUIDE, re.DOTALL)[0]
    assert outputs[f"output{last - 1}.2"].split() == shown.split()
    assert "refused" in outputs["other_address"], "the store listens only on the address of --bind"
    for mistake, advice in {
        "without_tunnel": "behind NAT: the store sees 198.51.100.3, not 172.17.0.2",
        "wrong_interface": "unset GLOO_SOCKET_IFNAME",
        "with_firewall": "the store can't connect to 10.44.0.3",
    }.items():
        assert advice in outputs[mistake] and outputs[mistake].endswith("status 1\n"), outputs[mistake]


PROVIDER = r"""
mkdir /run/sshd /run/home
printf '127.0.0.1 localhost\n172.17.0.2 %s\n' $(hostname) >/run/hosts
printf 'IdentityFile %s\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n' $PWD/keys/key >/run/ssh_config
mount --bind /run/hosts /etc/hosts
mount --bind /run/ssh_config /etc/ssh/ssh_config
mount -t tmpfs tmpfs /dev/net
contained() { setpriv --bounding-set -net_admin,-sys_admin "$@"; }
[ $N = $COUNT ] || contained $(which sshd) -f /dev/null -h $PWD/keys/key -o AuthorizedKeysFile=$PWD/keys/key.pub \
    -o StrictModes=no -o PasswordAuthentication=no
[ $N = $COUNT ] || until (: </dev/tcp/127.0.0.1/22) 2>/dev/null; do sleep 0.05; done
touch ready$N
wait_for $(seq -f ready%g $COUNT)
cp train.py container$N.sh /run/home
cd /run/home
N=$N COUNT=$COUNT OMP_NUM_THREADS=1 contained bash -eu container$N.sh
"""
"""Makes a machine a rented container. The last container has no open port at all."""
LOGINS = "HOST=(- 198.51.100.{1,2}) PORT=(- 41022 41022) HOST1=198.51.100.1 PORT1=41022\n"


@pytest.mark.parametrize("count", [2, 3])
def test_containers_without_net_admin_train_over_ssh(count: int, tmp_path: Path) -> None:
    skip_without("sshd", "proxychains4", *["danted"] * (count > 2))
    (tmp_path / "keys").mkdir()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "keys" / "key"], check=True)
    (tmp_path / "train.py").write_text(DDP_SCRIPT)
    training_last = sorted(OVER_SSH, key=lambda block: "torchrun" in block[1])
    for number in range(1, count + 1):
        is_meant = {
            "each container": True, "the second of two containers": number == count == 2,
            "each of more containers": count > 2,
        }  # fmt: skip
        commands = "".join(text for where, text in training_last if is_meant[where])
        commands = commands.replace("relaxc run --", "relaxc run --spec four_bits --")  # Five steps make no switch.
        (tmp_path / f"container{number}.sh").write_text(LOGINS + commands)
    outputs = run_machines(tmp_path, [f"COUNT={count}{WAIT}{PROVIDER}" if n < count else "" for n in range(3)])
    results = [re.findall(r"result of .*", outputs[f"machine{n + 1}.log"]) for n in range(count)]
    assert results[0] and results == results[:1] * count, outputs
    assert re.search(rf"attached four_bits\S* on {count} workers", outputs["machine1.log"])
    if count == 2:
        launch = [
            sys.executable,
            str(DDP_SCRIPTS / "launch.py"),
            str(tmp_path / "train.py"),
        ]
        direct = output_of(start("-m", "relaxc", "run", "--spec", "four_bits", "--", *launch))
        assert results[0][0] in direct, "the weights have the same bits as without the tunnel"
