"""The README's command switches to a plan, with real processes and real times, and needs no compiler in a container.

The emulated link is so slow that the outcome is certain, and the script trains until the log has the awaited line.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import DDP_SCRIPTS, ROOT
from waiting import HANG

from relaxc.autotune.builds import build_default_plans
from relaxc.build.runtime_library import build_runtime
from relaxc.tools.hosts.hosts import Link, linked_hosts

SCRIPT = DDP_SCRIPTS / "until_kept.py"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


def run_command_of_readme(link: str, awaited: str, options: str = "", **variables: str) -> str:
    """Run the command on two emulated hosts without GPUs, and return the output of the first host."""
    command = re.findall(r"^relaxc run -- torchrun .*", (ROOT / "README.md").read_text(), re.MULTILINE)[0]
    command = command.replace("gpu train.py", shlex.join(["1", str(SCRIPT), awaited])).replace(
        "run", f"run {options}", 1
    )
    skip_without_hosts()
    with linked_hosts(2, Link.parse(link)) as hosts:
        variables |= {"PATH": PATH, "MASTER_ADDR": hosts.address(0)}
        shell = ["sh", "-c", command]
        first = hosts.spawn(
            0, shell, env=variables | {"NODE_RANK": "0"}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        second = hosts.spawn(1, shell, env=variables | {"NODE_RANK": "1"})
        (watchdog := threading.Timer(HANG, hosts.close)).start()
        try:
            with first.stdout:
                output = first.stdout.read().decode()
            assert first.wait() == second.wait() == 0 and "the replicas are equal" in output, output
        finally:
            watchdog.cancel()
    return output


@pytest.mark.optimized
@pytest.mark.slow
def test_the_command_of_the_readme_switches_to_a_plan_and_keeps_it() -> None:
    build_runtime()  # With an empty cache, the run would train for minutes meanwhile.
    output = run_command_of_readme("2Mbps, 1ms", "the run keeps")
    assert re.search(r"steps \d+ to \d+: \w+_bits, .*\n.* have sent .* instead of", output), output


@pytest.mark.optimized
@pytest.mark.slow
def test_with_a_warm_cache_and_slow_steps_the_run_switches_after_three_steps() -> None:
    build_default_plans()
    output = run_command_of_readme("300kbps, 1ms", "the run switches")
    assert "steps 1 to 3: torch's DDP" in output and "the run builds" not in output, output


@pytest.mark.slow
def test_the_line_of_the_dockerfile_fills_the_cache_for_runs_without_a_compiler(tmp_path: Path) -> None:
    page = (ROOT / "docs/how-to/install.md").read_text()
    (line,) = re.findall(r"^RUN (relaxc .*) --arch \w+$", page, re.MULTILINE)  # tests/gpu has the kernels for GPUs.
    cache, objects = tmp_path / "cache", build_runtime().parents[2] / "objects"
    if objects.is_dir():  # The line then only links the runtime, which saves minutes.
        shutil.copytree(objects, cache / objects.name, ignore=shutil.ignore_patterns(".*"))
    environment = os.environ | {"PATH": PATH, "RELAXC_CACHE": str(cache)}
    subprocess.run(["sh", "-c", line], env=environment, cwd=tmp_path, check=True)
    for options, awaited in (("", "the run keeps"), ("--spec three_bits", "attached three_bits")):
        run_command_of_readme("2Mbps, 1ms", awaited, options, RELAXC_CACHE=str(cache), CXX="false")
