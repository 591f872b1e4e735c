"""`relaxc demo` runs an unchanged script with and without `relaxc run`."""

import math
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from emulated_hosts import skip_without_hosts
from waiting import HANG, until

from relaxc.cli.main import status
from relaxc.tools.demo import comparison, other_load
from relaxc.tools.demo.comparison import SCRIPT, Evaluation, Runs, ScriptOutput, summary
from relaxc.tools.demo.pacing import pacing_variables
from relaxc.tools.hosts import hosts

ALONE = f"torchrun --master-port PORT --nproc-per-node 1 {SCRIPT} --steps 2"
COMPILE = "relaxc compile 'compress=8bit, topology=ring, delay=2' -o plan"


def test_the_script_never_mentions_relaxc() -> None:
    assert "relax" not in SCRIPT.read_text().lower()


def test_the_runs_are_compared_at_the_loss_that_all_have_reached() -> None:
    plain = ScriptOutput([3.0, 3.2], [Evaluation(40, 8.0, 2.6), Evaluation(80, 16.0, 2.2), Evaluation(120, 24.0, 2.0)])
    relaxed = ScriptOutput([3.0, 3.025], [Evaluation(40, 8.0, 2.6), Evaluation(120, 10.0, 2.1)])
    alone = ScriptOutput([3.0, 3.04], [Evaluation(80, 12.0, 2.2), Evaluation(120, 18.0, 2.0)])
    compiled = ScriptOutput([3.0, 3.02], [Evaluation(80, 4.0, 2.15), Evaluation(120, 6.0, 2.05)])
    assert "\n".join(summary(Runs(plain, relaxed, compiled, alone), 1)).splitlines() == [
        "                                             DDP      relaxc run       ring spec  one host alone",
        "time of a step, at the end                200 ms           25 ms           20 ms           40 ms",
        "time to a held-out loss of 2.100          20.0 s          10.0 s           5.0 s          15.0 s",
        "final held-out loss                        2.000           2.100           2.050           2.000",
        "",
        "Under `relaxc run`, the script reached the same loss 2.0 times as fast as with DDP,",
        "and 1.5 times as fast as on one host alone.",
        "With the ring spec, it reached this loss 4.0 times as fast as with DDP.",
    ]


def test_the_demo_says_if_one_host_alone_is_faster() -> None:
    plain, relaxed, alone = (ScriptOutput([end], [Evaluation(1, end, 2.6)]) for end in (4.0, 2.0, 1.0))
    conclusion = summary(Runs(plain, relaxed, relaxed, alone), 1)[-1]
    assert "0.5 times as fast as on one host alone. So the second host did not pay here." in conclusion


def test_a_busy_machine_gets_no_verdict() -> None:
    plain, relaxed, alone = (ScriptOutput([end], [Evaluation(1, end, 2.6)]) for end in (4.0, 2.0, 1.0))
    conclusion = summary(Runs(plain, relaxed, relaxed, alone), 1, is_busy=True)[-1]
    assert conclusion.startswith("Other programs took much of the CPU") and "second host" not in conclusion


def test_the_free_cores_count_the_time_of_other_programs_but_not_of_the_demo() -> None:
    ticks = 10 * os.sysconf("SC_CLK_TCK")
    stats = ["cpu 0 0 0 0 0 0 0 0\ncpu0 0 0 0 0 0 0 0 0", f"cpu 9 9 9 9 9 9 9 9\ncpu0 {ticks} 0 0 9 9 9 9 0"]
    found: list[float] = []
    with (
        patch.object(other_load, "Path", lambda _: Mock(read_text=lambda: stats.pop(0))),
        patch.object(other_load, "time", Mock(monotonic=iter([0, 10]).__next__)),
        patch.object(os, "sched_getaffinity", return_value={0, 1}),
        patch.object(os, "times", side_effect=[(0, 0, 0, 0, 0), (1, 0, 3, 0, 10)]),
        other_load.record_free_cores(found),
    ):
        pass
    assert found == [pytest.approx(2 - 0.6)]


def test_the_demo_waits_for_a_build_that_outlasts_the_first_run(tmp_path: Path) -> None:
    """The time of a build that the demo killed would count as that of other programs."""
    go, ended = tmp_path / "go", tmp_path / "ended"
    build = ["sh", "-c", f"until [ -e {go} ]; do sleep 0.05; done; sleep 0.3; touch {ended}"]
    with patch.multiple(comparison, BUILD=build, _run=Mock(), build_default_plans=go.touch):
        comparison._run_while_building([], {})
    assert ended.exists()


def test_the_steps_before_the_switch_are_compared_with_the_same_steps_of_ddp() -> None:
    evaluations = [Evaluation(5, 3.0, 2.6)]
    plain, relaxed = (
        ScriptOutput([1.0, 1.2, 1.4, 1.6, 2.9], evaluations),
        ScriptOutput([1.0, 1.2, 1.5, 2.2, 2.3], evaluations),
    )
    assert summary(Runs(plain, relaxed, plain, plain), 3)[1:4] == [
        "mean time of steps 2 to 3                 200 ms          250 ms",
        "slowest of these steps                    200 ms          300 ms",
        "time to the switch in step 4                               2.2 s",
    ]


def test_a_run_without_a_switch_claims_no_gain() -> None:
    plain, relaxed = (ScriptOutput([end], [Evaluation(1, end, 2.6)]) for end in (1.1, 1.0))
    conclusion = summary(Runs(plain, relaxed, plain, plain), 0)[-1]
    assert conclusion.startswith("The second run did not switch from DDP")


def runs_of_the_demo(capfd: pytest.CaptureFixture[str]) -> tuple[list[str], str, str]:
    """Run two steps, and check that the table has the script's losses. Return the commands, the output and the log."""
    with patch.object(comparison, "MIN_FREE_FRACTION", -math.inf):  # Other tests may keep the cores busy.
        assert status(["demo", "--steps", "2"]) == 0
    output, log = capfd.readouterr()
    first, second, third, alone = re.findall(r"^step +2 .* held-out loss (\S+)$", output, re.MULTILINE)
    assert re.search(rf"^final held-out loss +{first} +{second} +{third} +{alone}$", output, re.MULTILINE), output
    assert float(second) == pytest.approx(float(first), abs=0.05)
    assert float(alone) == pytest.approx(float(first), abs=0.002), "one host alone has DDP's global batch"
    assert f"\n{SCRIPT}\n" in output
    assert "in C++ and CUDA" in output and "each worker has its own weights" in log
    general = re.sub(r"(?<=--master-port )\d+", "PORT", re.sub(r"\S*relaxc-demo-\w+/", "", output))
    return re.findall(r"^\$ (.*)", general, re.MULTILINE), output, log


@pytest.mark.slow
def test_the_script_runs_on_emulated_hosts_with_and_without_relaxc(capfd: pytest.CaptureFixture[str]) -> None:
    skip_without_hosts()
    commands, output, log = runs_of_the_demo(capfd)
    assert commands == [
        f"relaxc hosts --network 25Mbps -- python {SCRIPT} --steps 2",
        f"relaxc hosts --network 25Mbps -- relaxc run --report report.json -- python {SCRIPT} --steps 2",
        COMPILE,
        f"relaxc hosts --network 25Mbps -- relaxc run --spec plan -- python {SCRIPT} --steps 2",
        ALONE,
    ]
    assert "steps 1 to 2: torch's DDP" in log and "did not switch from DDP" in output
    assert "a link of 25Mbps" in output and "The global batch has 256 sequences" in output


@pytest.mark.slow
def test_without_namespaces_the_demo_limits_the_connections(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise hosts.Unavailable("no namespaces: Operation not permitted")

    monkeypatch.setattr(hosts, "_hold_namespaces", refuse)
    with patch.object(comparison, "_run", wraps=comparison._run) as run:
        commands, output, log = runs_of_the_demo(capfd)
    assert [call.args[1:] for call in run.call_args_list].count((pacing_variables(25),)) == 3
    plain = f"torchrun --master-port PORT --nproc-per-node 2 {SCRIPT} --steps 2"
    assert commands == [
        plain,
        f"relaxc run --report report.json -- {plain}",
        COMPILE,
        f"relaxc run --spec plan -- {plain}",
        ALONE,
    ]
    assert "can't emulate hosts (no namespaces" in output and "connection to 25 Mbit/s" in output
    assert "steps 1 to 2: torch's DDP" in log


READ_RATE = """
import socket
SO_MAX_PACING_RATE = 47
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
    print(*(end.getsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE) for end in (client, server.accept()[0])))
"""


def test_pacing_limits_both_ends_of_a_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "a folder with spaces"))
    output = subprocess.check_output([sys.executable, "-c", READ_RATE], env=os.environ | pacing_variables(8), text=True)
    assert output.split() == ["1000000", "1000000"]


@pytest.mark.slow
def test_a_failed_run_ends_the_demo(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (script := tmp_path / "train.py").write_text("raise SystemExit('the script has failed')")
    monkeypatch.setattr(comparison, "SCRIPT", script)
    assert status(["demo"]) == 1
    output, log = capfd.readouterr()
    assert "the script has failed" in log and "the demo ends, since" in log and "relaxc run" not in output


def processes_with(variable: str) -> list[list[str]]:
    """Return the commands of the processes that have `variable` in their environment."""
    time.sleep(0.1)  # `until` would otherwise keep a core busy with reading /proc
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if variable.encode() in (folder / "environ").read_bytes():
                found.append((folder / "cmdline").read_text().split("\0"))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("ctrl_c", [True, False], ids=["Ctrl-C", "SIGTERM"])
def test_a_signal_ends_the_training_and_the_build_of_the_runtime(ctrl_c: bool, tmp_path: Path) -> None:
    program = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); from relaxc.cli.main import main; main()"
    command = [sys.executable, "-c", program, "demo", "--steps", "100000"]
    environment, variable = os.environ | {"RELAXC_CACHE": str(tmp_path)}, f"RELAXC_CACHE={tmp_path}"
    with subprocess.Popen(command, env=environment, process_group=0) as demo:
        try:
            until(lambda: any(words[1:2] == [str(SCRIPT)] for words in processes_with(variable)))
            until(lambda: any(words[1:3] == comparison.BUILD[1:] for words in processes_with(variable)))
        finally:
            if ctrl_c:
                os.killpg(demo.pid, signal.SIGINT)  # as a terminal does
            else:
                demo.terminate()
        assert demo.wait(timeout=HANG) == (130 if ctrl_c else -signal.SIGTERM)
    assert until(lambda: not processes_with(variable))
