"""The check of GPUs, as far as it can be tested without training. tests/gpu/test_rehearsal.py runs the whole check."""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from pathlib import Path

import msgspec
import pytest
import torch
from kernel_cases import by_routes
from older_pythons import older_python
from ports import free_port
from waiting import HANG, until

from benchmarks.end_to_end.fine_tuning.training import Step
from benchmarks.gpu.check import check, fine_tuning, links
from benchmarks.gpu.check.__main__ import groups_of, main, parse_arguments
from benchmarks.gpu.check.cluster import Cluster
from benchmarks.gpu.check.findings import Comparison, Facts, Findings, Training, Verdict
from benchmarks.gpu.check.page import page
from benchmarks.gpu.check.parts import Command, PartFailed, run_commands
from benchmarks.gpu.check.workload import QUICK, ROOT
from relaxc.autotune.summary import PlanPeriod, RunSummary
from relaxc.autotune.timer import StepTimer
from relaxc.autotune.times import TypicalStep
from relaxc.autotune.tuner import WRONG_MEAN
from relaxc.tools.hosts import hosts

ENDLESS = "import time; time.sleep(3600)"


def notebook_lines() -> list[str]:
    """The commands of the notebook, after the cells that find and clone the checkout, and that install Python."""
    cells = json.loads((ROOT / "examples" / "gpu_check.ipynb").read_text())["cells"]
    _find, _clone, _python, *others = (cell["source"] for cell in cells if cell["cell_type"] == "code")
    return [line.strip().removeprefix("!") for source in others for line in source]


def test_the_guide_has_the_three_lines_of_the_notebook() -> None:
    assert len(lines := notebook_lines()) == 3
    assert "\n".join(["```sh", *lines, "```"]) in (ROOT / "docs/how-to/gpus.md").read_text()


@pytest.mark.slow
def test_the_first_line_keeps_the_installed_torch() -> None:
    options = ("--dry-run", "--no-index", "--no-build-isolation", "--report=-")
    command = [sys.executable, *shlex.split(notebook_lines()[0])[1:], *options]
    report = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, timeout=HANG, check=True).stdout
    assert [package["metadata"]["name"] for package in json.loads(report)["install"]] == ["relaxc"]


@pytest.mark.slow
def test_the_notebook_gets_python_3_15_on_a_host_with_an_older_one(tmp_path: Path) -> None:
    subprocess.run([older_python("3.13"), "-m", "venv", tmp_path / "host"], check=True)
    cells = json.loads((ROOT / "examples" / "gpu_check.ipynb").read_text())["cells"]
    (cell,) = ("".join(cell["source"]) for cell in cells if cell["id"] == "python")
    program = f"from pathlib import Path\n{cell}\nos.system('python -m pip --version')"
    variables = os.environ | {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    output = subprocess.check_output([tmp_path / "host/bin/python", "-c", program], env=variables, text=True)
    assert str(tmp_path / "python-3.15") in output and "(python 3.15)" in output


def test_an_installed_package_does_not_hide_the_benchmarks(tmp_path: Path) -> None:
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "__init__.py").touch()
    command = [sys.executable, "-c", "import benchmarks.gpu.check"]
    subprocess.run(command, cwd=ROOT, env={"PYTHONPATH": str(tmp_path)}, timeout=HANG, check=True)


def kernel_row(**figures: float) -> dict[str, object]:
    return {"codec": "8bit", "kernel": "encode", "is_of_default_plan": False, **figures}


def on_card() -> Findings:
    return Findings(is_mock_gpu=False, facts=Facts(["L4"] * 2, {"torch": "2.16.0"}))


def test_a_part_that_fails_or_does_not_end_is_on_the_page_and_the_next_part_runs(tmp_path: Path) -> None:
    checking = check.Check(Cluster(on_card()), QUICK, tmp_path, tmp_path)

    def part(name: str, *programs: str, limit: float = HANG) -> None:
        commands = [Command([sys.executable, "-c", program]) for program in programs]
        checking.part(name, lambda log: run_commands(commands, log, limit))

    part("fails", "raise MemoryError('a | b')", ENDLESS)
    part("hangs", ENDLESS, limit=0.1)
    checking.part("has a bug", lambda _: {}["key"])
    part("works", "print('3 passed')")
    text = (tmp_path / check.PAGE).read_text()
    assert "Parts: 1 passed, 3 failed, 0 skipped. **The check has not run to its end.**" in text
    assert r"ended with the status 1: MemoryError: a \| b |" in text and "Traceback" in text
    assert "| did not end within 0.1 s |" in text and "| KeyError('key') |" in text and "| 3 passed |" in text


def test_the_page_has_the_steps_the_losses_the_memory_and_the_predicted_step() -> None:
    summary = RunSummary(StepTimer(torch.device("cpu")), is_written=False)
    summary.begin(PlanPeriod("four_bits", predicted_step=0.4, steps=10, times=deque([TypicalStep(0.5, 0.1, 0.1)])))
    ddp = Training("DDP", [Step(0, 1.0, 0.3, 5.0), Step(10, 21.0, 2.0, 4.0)], None, [])
    steps = [Step(0, 0.0, 0.3, 5.0), Step(10, 5.0, 1.9, 4.1), Step(20, 9.0, 1.9, 3.5), Step(21, 9.4, 1.9, None)]
    relaxed = Training("relaxc run", steps, summary.as_record(), [])
    findings = on_card()
    findings.comparisons = [Comparison("a link", [], [ddp, relaxed, Training("failed at once", [], None, [])])]
    findings.kernels = [kernel_row(milliseconds=0.25, speed=1.2, bandwidth=0.75)]
    lines = page([findings], is_complete=True).splitlines()
    assert lines[0] == "# relaxc on 2 x L4" and not any("real GPU" in line for line in lines)
    assert {
        "| `relaxc run` | 5 s | 4.00 | 4.1000 | 20 | 9 s | 3.5000 | 1.90 GB |",
        "| `relaxc run` | four_bits | 1 to 10 | 400 ms | 500 ms | 100 ms | 0 bytes |",
        "| `8bit` | encode | 0.25 | 1.2 | 0.75 |",
        "| torch | 2.16.0 |",
    } <= set(lines)

    del ddp.steps[1:]  # DDP has failed before its first evaluation
    assert "| `relaxc run` | 9 s |  | 3.5000 | 20 | 9 s | 3.5000 | 1.90 GB |" in page([findings], is_complete=True)

    findings.is_mock_gpu = True
    lines = page([findings], is_complete=True).splitlines()
    assert "without a real GPU" in lines[0] and "**No real GPU ran.**" in lines[3]


def test_the_limits_of_all_parts_add_up_to_at_most_70_minutes() -> None:
    repeats = {"sanitizer": 2, "training": 8}
    assert sum(seconds * repeats.get(kind, 1) for kind, seconds in check.LIMITS.items()) <= 70 * 60


class Programs:
    """Replaces the programs of the check on a host with two slow GPUs. The autotuner picks `plans`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, plans: list[str], failing: str | None = None) -> None:
        self.plans, self.failing = plans, failing
        self.trainings: list[Command] = []
        self.log = ""
        monkeypatch.delenv("TEST_GPU", raising=False)
        monkeypatch.setattr(check, "in_background", lambda _command: nullcontext())
        monkeypatch.setattr(check, "run_commands", self.run_module)
        monkeypatch.setattr(fine_tuning, "run_commands", self.train)
        monkeypatch.setattr(hosts, "_hold_namespaces", refuse_namespaces)

    def run_module(self, commands: list[Command], _log: Path, _limit: float) -> str:
        _python, _option, module, *arguments = commands[0].arguments
        if module == self.failing:
            raise PartFailed("g++ has crashed")
        if module.endswith(".kernel_speed"):
            return json.dumps(kernel_row(milliseconds=9, speed=0.1, bandwidth=0.05))
        if module.endswith(".facts"):
            Path(arguments[-1]).write_bytes(msgspec.json.encode(on_card().facts))
        return "ok self-test passed"

    def train(self, commands: list[Command], log: Path, _limit: float) -> None:
        self.trainings.append(commands[0])
        if "relaxc" in commands[0].arguments:
            log.write_text(self.log)
            summary = RunSummary(StepTimer(torch.device("cpu")), is_written=False)
            for plan in self.plans:
                summary.begin(PlanPeriod(plan, steps=5))
            log.with_suffix(".json").write_bytes(msgspec.json.encode(summary.as_record()))


def refuse_namespaces(*_: object) -> None:
    raise hosts.Unavailable("no namespaces: Operation not permitted")


def checked(folder: Path, words: str, monkeypatch: pytest.MonkeyPatch) -> tuple[int, str]:
    """Run the check with trainings whose loss falls, and return its exit status and its page."""
    monkeypatch.setattr(fine_tuning, "steps_in", lambda _lines: [Step(0, 0.0, 0.3, 5.0), Step(10, 5.0, 1.9, 4.1)])
    return main([f"--output={folder}", *words.split()]), (folder / check.PAGE).read_text()


@pytest.mark.parametrize(
    ("words", "plans", "named_specs"),
    [
        ("", ["torch's DDP", "three_bits"], []),
        ("", ["torch's DDP"], ["four_bits"]),
        ("--long", ["torch's DDP", "three_bits"], ["late_updates"] * 2),
    ],
)
def test_the_check_names_a_spec_if_it_is_long_or_if_the_default_stays_with_ddp(
    words: str, plans: list[str], named_specs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Programs(monkeypatch, plans)
    status, text = checked(tmp_path, words, monkeypatch)
    assert (
        status == 0 and "| DDP on TCP sockets | passed |" in text and "| relaxc run on TCP sockets | passed |" in text
    )
    assert re.findall(r"^\| relaxc run --spec (\w+) on ", text, re.MULTILINE) == named_specs
    assert f"| {fine_tuning.RING} on TCP sockets | passed |" in text
    assert ("| tests |" in text) == ("No link could be emulated" in text) == (words == "--long")


def test_slow_kernels_get_no_verdict_and_a_failed_build_is_on_the_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = Programs(monkeypatch, ["torch's DDP"], failing=check.BUILDS)
    status, text = checked(tmp_path, "--seconds 7", monkeypatch)
    assert status == 1 and "Parts: 7 passed, 1 failed, 0 skipped.\n" in text and "| g++ has crashed |" in text
    assert "| kernels | passed |" in text and "| `8bit` | encode | 9 | 0.1 | 0.05 |" in text
    assert [command.arguments[-1] for command in programs.trainings] == ["--seconds=7.0"] * 4


@pytest.mark.parametrize(
    "line",
    [
        "rank 1: this worker goes on with offload=True, so its kernels run on the CPU. RX0596: the self-test failed",
        "the kernels on cuda:0 are not tested, since the CPU has none: g++ has crashed",
        "the run stays with torch's DDP, since host a can't build a plan: NVRTC has crashed",
        "the run stays with torch's DDP, since a plan can't connect: NCCL has failed",
        f"the run goes back to torch's DDP, since {WRONG_MEAN}",
    ],
)
def test_a_fault_that_a_run_survives_fails_the_check(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Programs(monkeypatch, ["torch's DDP"]).log = f"relaxc: {line}\n"
    status, text = checked(tmp_path, "", monkeypatch)
    assert status == 1 and "| DDP on TCP sockets | passed |" in text
    assert re.search(rf"^\| relaxc run on TCP sockets \| \W*failed.*{re.escape(line[:40])}", text, re.MULTILINE), text


def test_on_two_hosts_the_quick_check_trains_over_their_link() -> None:
    assert list(groups_of(parse_arguments(["--first=10.0.0.1"]))) == ["kernels", "own-links"]


def test_an_interrupted_check_writes_its_page_and_keeps_the_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(check, "run_commands", interrupt)
    monkeypatch.setattr(check, "in_background", lambda _command: nullcontext())
    (tmp_path / check.PAGE).write_text("the earlier results")
    assert main([f"--output={tmp_path}"]) == 130
    assert "has not run to its end" in (tmp_path / check.PAGE).read_text()
    assert [path.read_text() for path in tmp_path.glob("gpu-check-*.md")] == ["the earlier results"]


@pytest.mark.parametrize(("gpus", "devices"), [(1, ["0", "0"]), (3, ["0", "1"])])
def test_without_the_rights_for_a_link_the_workers_are_two_hosts_on_loopback(
    gpus: int, devices: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts, "_hold_namespaces", refuse_namespaces)
    with links.sockets(gpus, hosts.Link(1000)) as placement:
        first, second = (command.environment for command in placement.commands([], ["train.py"]))
    assert placement.notes[0] == "**No link could be emulated** (no namespaces: Operation not permitted)."
    assert placement.backend == "nccl" and [first["LOCAL_RANK"], second["LOCAL_RANK"]] == devices
    assert first["RELAXC_HOST"] != second["RELAXC_HOST"] and first["NCCL_HOSTID"] != second["NCCL_HOSTID"]
    assert first["NCCL_SHM_DISABLE"] == first["NCCL_P2P_DISABLE"] == "1" and first["NCCL_SOCKET_IFNAME"] == "=lo"


@pytest.mark.parametrize(("gpus", "lacks_p2p"), [(4, True), (8, False)])
def test_four_gpus_are_two_hosts_that_keep_their_own_links(gpus: int, lacks_p2p: bool) -> None:
    with links.sockets(gpus, None, lacks_p2p) as placement:
        ranks = [command.environment for command in placement.commands([], ["train.py"])]
    assert [each["RELAXC_HOST"] for each in ranks] == ["host0", "host0", "host1", "host1"]
    for rank, each in enumerate(ranks):
        assert each["RANK"] == each["LOCAL_RANK"] == str(rank) and each["WORLD_SIZE"] == "4"
        assert each["NCCL_HOSTID"] == each["RELAXC_HOST"] and each["NCCL_NET"] == "Socket"
        assert "NCCL_SHM_DISABLE" not in each and ("NCCL_P2P_DISABLE" in each) == lacks_p2p


def test_two_hosts_exchange_their_findings_and_notice_a_loss(tmp_path: Path) -> None:
    def meet(cluster: Cluster) -> Cluster:
        cluster.connect("127.0.0.1", port, "the same settings", HANG)
        cluster.own.doctor = f"of rank {cluster.rank}"
        cluster.meet()
        return cluster

    port = free_port() - 1
    with ThreadPoolExecutor(2) as threads:
        one, other = threads.map(meet, [Cluster(on_card()), Cluster(on_card())])
    assert one.findings == other.findings and [each.doctor for each in one.findings] == ["of rank 0", "of rank 1"]
    assert page(one.findings, is_complete=True).startswith("# relaxc on 4 x L4")
    other.close()
    with closing(one):
        check.Check(one, QUICK, tmp_path, tmp_path)._meet("meeting")
    assert one.own.outcomes[0].verdict is Verdict.FAILED and "the other host is lost" in one.own.outcomes[0].message


def test_a_host_goes_on_alone_if_the_other_one_never_appears() -> None:
    cluster = Cluster(on_card())
    with pytest.raises(PartFailed, match="goes on alone"):
        cluster.connect("127.0.0.1", free_port() - 1, "settings", limit=0.01)
    assert cluster.count == 1


def test_a_port_scan_is_ignored_and_hosts_with_different_settings_stay_alone() -> None:
    def connect(settings: str) -> str:
        with pytest.raises(PartFailed) as failure:
            Cluster(on_card()).connect("127.0.0.1", port, settings, HANG)
        return str(failure.value)

    def scan() -> bool:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port + 1)):
            return True
        return False

    port = free_port() - 1
    with ThreadPoolExecutor(1) as threads:
        first = threads.submit(connect, "commit a")
        until(scan)
        assert connect("commit b").startswith("the settings differ (here: commit b; there: commit a)")
        assert first.result().startswith("the settings differ (here: commit a; there: commit b)")


def test_an_unknown_address_fails_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_name: str) -> str:
        raise socket.gaierror("Name or service not known")

    monkeypatch.setattr(socket, "gethostbyname", refuse)
    with pytest.raises(PartFailed, match="the host name frist can't be resolved"):
        Cluster(on_card()).connect("frist", 29500, "settings")


@pytest.mark.parametrize("field", ["fitted", "top"])
def test_the_sanitizer_runs_an_encoder_and_a_decoder_of_each_primitive(field: str) -> None:
    kernels = [kernel for kernel in by_routes() if kernel.symbol.startswith(check.SANITIZED_KERNELS)]
    inputs = {kernel.inputs for kernel in kernels if any(each.wire.kind == field for each in kernel.fields)}
    assert inputs >= {"none", "many"}
