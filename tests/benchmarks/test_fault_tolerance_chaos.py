"""The chaos benchmark reads private attributes of a plan, so a change of relaxc can break it."""

import shutil
import subprocess
import sys

import pytest
from emulated_hosts import skip_without_hosts
from folders import ROOT


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nft") is None, reason="the firewall nft is not installed")
def test_a_short_case_recovers_from_kills_and_a_flipped_bit() -> None:
    skip_without_hosts()
    command = [sys.executable, "-m", "benchmarks.fault_tolerance.chaos.cases", "diloco", "--faults"]
    command += ["kill", "flipped_bit", "kill_joiner"]  # The last fault finds a function of relaxc by its name.
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert "kill of host" in output and "flipped_bit of host" in output
