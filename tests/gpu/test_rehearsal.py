"""`make gpu-check` works on the stand-in. Whether a run switches its plan in time depends on the clock, and isn't tested."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import gpu
import pytest
from ports import free_port

from benchmarks.gpu.check.check import PAGE
from benchmarks.gpu.check.fine_tuning import METHODS

pytestmark = gpu.only_stand_in  # On a card, the check itself runs this folder.


def rehearse(folder: Path, *options: str, **variables: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "benchmarks.gpu.check", "--rehearse", f"--output={folder}", *options]
    return subprocess.Popen(command, env=os.environ | variables)


def page_of(check: subprocess.Popen[bytes], folder: Path, comparisons: int) -> str:
    """Wait for the check, and return its page. Each comparison must have all methods."""
    try:
        status = check.wait()
    finally:
        check.kill()
    page = (folder / PAGE).read_text()
    assert status == 0 and "**No real GPU ran.**" in page and "has not run to its end" not in page, page
    sections = page.split("## Fine-tuning on ")[1:]
    assert len(sections) == comparisons, page
    for section in sections:
        assert tuple(re.findall(r"^\| `(.+)` \|.* GB \|$", section, re.MULTILINE)) == METHODS, section
        assert "| `relaxc run` | torch's DDP | 1 to " in section, section
    return page


def test_the_whole_check_on_one_machine(tmp_path: Path) -> None:
    page = page_of(rehearse(tmp_path), tmp_path, comparisons=2)
    assert "Parts: 11 passed, 0 failed, 2 skipped." in page and "| `4bit` | encode |" in page, page


@pytest.mark.slow
def test_two_workers_share_a_single_gpu(tmp_path: Path) -> None:
    check = rehearse(tmp_path, "--only", "own-links", "slow-link", STAND_IN_DEVICES="1")
    assert page_of(check, tmp_path, comparisons=2).count("take turns on the only GPU") == 2


@pytest.mark.slow
def test_two_machines_write_the_same_page(tmp_path: Path) -> None:
    options = ("--first=127.0.0.1", f"--port={free_port()}", "--only", "own-links")
    checks = {name: rehearse(tmp_path / name, *options, STAND_IN_DEVICES="1", RELAXC_HOST=name) for name in "ab"}
    for name, check in checks.items():
        page = page_of(check, tmp_path / name, comparisons=1)
        assert "2 workers run on 2 machines" in page and "## Versions (machine 2)" in page, page
