"""The advice of `relaxc predict` and of the log holds on emulated hosts, and a user can follow it."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from forked_python import forked_python
from ports import free_port
from waiting import HANG

from relaxc.base.units import TIMES

pytestmark = [pytest.mark.slow, pytest.mark.optimized]

LINK = "100kbps, 1ms"
SCRIPT = """
import os, sys, time, torch, torch.distributed as dist
from torch import nn

steps = int(sys.argv[1])
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(int(sys.argv[2]))))
optimizer, file = torch.optim.AdamW(model.parameters()), f"{os.environ.get('RANK')}.pt"
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
if os.path.exists(file) and "resume" in sys.argv:
    for part, state in zip((model, optimizer), torch.load(file)):
        part.load_state_dict(state)
for step in range(steps):
    time.sleep(0.05)
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if "logs" in sys.argv:
        dist.all_reduce(torch.ones(1))
torch.save([model.state_dict(), optimizer.state_dict()], file)
"""


@pytest.fixture(autouse=True)
def _with_the_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_without_hosts()
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


def relaxc(*arguments: str) -> str:
    command = [sys.executable, "-m", "relaxc", *arguments]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=HANG, check=False)
    print(ended.stdout, ended.stderr)
    assert ended.returncode == 0
    return " ".join((ended.stdout + ended.stderr).split())


def run(options: str, *arguments: str, link: str = LINK) -> str:
    command = [sys.executable, "-m", "relaxc", "run", "--report", "report.json", *shlex.split(options)]
    return relaxc("hosts", "--network", link, "--", *command, "--", *forked_python(), "train.py", *arguments)


@pytest.mark.real_clock
def test_the_printed_command_sends_the_predicted_bytes() -> None:
    output = relaxc("predict", "--network", LINK, "--hosts", "2", "--", sys.executable, "train.py", "100", "16")
    options, period = re.search(r"relaxc run (--spec late_signs --set period=(\d+)) -- COMMAND", output).groups()
    percent = float(re.search(rf"period={period} \S+ \S+ \w+ \S+ \(.*?\) (\S+) %", output)[1])
    run(options, str(4 * int(period)), "16")
    report = json.loads(Path("report.json").read_text())
    assert 100 * report["plans"][0]["bytes"] / report["torch_bytes"] == pytest.approx(percent, rel=0.03)


@pytest.mark.real_clock
def test_the_summary_names_no_period_if_each_step_would_still_wait_for_the_latency() -> None:
    log = run("--spec late_signs", "40", "40", link="100Mbps, 200ms")
    assert "limited by the network" in log and "--set period" not in log


@pytest.mark.real_clock
def test_a_run_goes_on_from_its_weights_with_another_period() -> None:
    assert "--set period" not in run("--spec late_signs", "10", "2", link="100Mbps")
    assert "the plan resumes" in run("--spec late_signs --set period=4", "10", "2", "resume", link="100Mbps")
    log = run("--spec late_signs --set period=16", "10", "2", "resume", link="100Mbps")
    assert "20: the plan starts anew from the weights in the model, since the spec's settings differ" in log
    assert "the state has `period = 4`, and this run has `period = 16`" in log


@pytest.mark.real_clock
@pytest.mark.parametrize("habit", ["logs", "quiet"])
def test_the_summary_names_the_cause_a_period_and_no_more_than_the_links_bandwidth(habit: str) -> None:
    log = run("--spec late_signs", "48", "16", habit)
    line = SCRIPT.splitlines().index("        dist.all_reduce(torch.ones(1))") + 1
    advice = rf"the link in 1 collective call per step, for \S+ m?s per step: all_reduce at train.py:{line}\. Make"
    assert bool(re.search(advice, log)) == (habit == "logs")
    assert "straggler" not in log and int(re.search(r"`--set period=(\d+)` may reach a loss sooner", log)[1]) > 4
    assert 0 < json.loads(Path("report.json").read_text())["plans"][0]["bottleneck"]["bits_per_second"] <= 100_000


def test_the_prediction_has_no_overlap_that_a_collective_of_the_script_prevents() -> None:
    """The link needs about 0.2 s for the bytes of a step. The collective follows the update, which starts them."""
    Path("train.py").write_text(
        "import invented_clock" + SCRIPT.replace("time.sleep(0.05)", "invented_clock.sleep(0.3)")
    )

    def added_seconds(habit: str) -> float:
        torchrun = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"
        command = *torchrun, "train.py", "100", "16", habit
        output = relaxc("predict", "--network", "500kbps, 1ms", "--hosts", "2", "--", *command)
        steps = (re.search(rf"{row} \S+ (\S+) (m?s) ", output) for row in ("late_updates", "one host alone"))
        with_plan, alone = (float(step[1]) * TIMES[step[2]] for step in steps)
        return with_plan - alone

    assert added_seconds("quiet") < 0.05
    assert added_seconds("logs") > 0.12
