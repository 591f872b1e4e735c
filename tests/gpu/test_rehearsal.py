"""The check of GPUs works on the mock GPU. Whether a run switches its plan depends on the clock, and isn't tested."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import gpu
import pytest
from ports import free_port

from benchmarks.gpu.check.check import PAGE
from benchmarks.gpu.check.fine_tuning import RING
from benchmarks.gpu.check.workload import ROOT

pytestmark = gpu.only_mock_gpu  # On a card, the long check itself runs this folder.

T4 = {"MOCK_GPU_CAPABILITY": "75"}
INSTALL_NOTHING = {"PIP_DRY_RUN": "1", "PIP_NO_DEPS": "1", "PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0"}
"""The environment of the tests must stay as it is. For pip, the value 0 turns the isolation of the build off."""


def bundle_working_tree(folder: Path) -> None:
    folder.mkdir(parents=True)
    git = ["git", f"--git-dir={folder / 'git'}", f"--work-tree={ROOT}", "-c", "user.name=test", "-c", "user.email=t@t"]
    for words in ("init", "add --all", "commit --message=test", f"bundle create {folder / 'relaxc.bundle'} HEAD"):
        subprocess.run([*git, *words.split()], cwd=ROOT, capture_output=True, check=True)


def notebook_as_shell_script(inputs: Path) -> str:
    """Run the first code cell with `inputs` as Kaggle's folder, and translate the other cells: only `!` and `%cd`.

    The cell that installs Python is left out, since the mock GPU needs the environment of the tests.
    """
    cells = json.loads((ROOT / "examples" / "gpu_check.ipynb").read_text())["cells"]
    first, *others = (cell["source"] for cell in cells if cell["cell_type"] == "code" and cell["id"] != "python")
    variables: dict[str, object] = {}
    exec("".join(first).replace("/kaggle/input", str(inputs)), variables)
    lines = [line.strip() for source in others for line in source]
    assert all(line.startswith(("!", "%cd ")) for line in lines)
    return "\n".join(line[1:].format_map(variables) for line in lines)


def methods_in(page: str) -> list[str]:
    """Return the methods that have trained, from the page of a complete rehearsal without a failure."""
    assert "**No real GPU ran.**" in page and re.search(r" 0 failed, \d+ skipped\.\n", page), page
    assert "| `relaxc run` | torch's DDP | 1 to " in page, page
    return re.findall(r"^\| `(.+)` \|.* GB \|$", page, re.MULTILINE)


@pytest.mark.parametrize(
    ("upload", "gpus"),
    [
        pytest.param("input/datasets/owner/name", 2, id="kaggle"),
        pytest.param("content", 1, id="colab", marks=pytest.mark.slow),
    ],
)
def test_the_notebook_prints_a_page(upload: str, gpus: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bundle_working_tree(tmp_path / upload)
    (tmp_path / "content").mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path / "content")
    script = notebook_as_shell_script(tmp_path / "input")
    variables = os.environ | T4 | INSTALL_NOTHING | {"MOCK_GPU_DEVICES": str(gpus), "HOME": str(tmp_path)}
    done = subprocess.run(["bash", "-ec", script], env=variables, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout
    page = done.stdout
    assert methods_in(page)[:2] == ["DDP", "relaxc run"] and methods_in(page)[-1] == RING
    assert ("the times mean little" in page) == (gpus == 1) and " over NCCL" in page, page
    assert re.search(r"^\| `relaxc run[^|]*` \| (four|three|two)_bits \| \d+ to ", page, re.MULTILINE), page
    assert "TCP on loopback" in page and "NCCL may only use TCP" in page and "| `fitted(4)` | decode |" in page, page


def start_check(folder: Path, *options: str, **variables: str) -> subprocess.Popen[bytes]:
    """Start the check on a host that has a single GPU, unless the `variables` say otherwise."""
    command = [sys.executable, "-m", "benchmarks.gpu.check", f"--output={folder}", *options]
    return subprocess.Popen(command, env=os.environ | {"MOCK_GPU_DEVICES": "1"} | variables)


def page_of(check: subprocess.Popen[bytes], folder: Path) -> str:
    try:
        check.wait()
    finally:
        check.kill()
    return (folder / PAGE).read_text()


@pytest.mark.slow
def test_the_long_check_on_a_single_gpu(tmp_path: Path) -> None:
    check = start_check(tmp_path, "--long", "--only", "self-test", "tests", "sanitizer", "sockets")
    page = page_of(check, tmp_path)
    assert methods_in(page) == ["DDP", "relaxc run", "relaxc run --spec late_updates", RING]
    assert "Parts: 10 passed, 0 failed, 2 skipped." in page and "take turns on the only GPU" in page, page


@pytest.mark.slow
def test_four_gpus_train_as_two_hosts_with_two_gpus_each(tmp_path: Path) -> None:
    page = page_of(start_check(tmp_path, "--only", "sockets", MOCK_GPU_DEVICES="4"), tmp_path)
    assert methods_in(page)[:2] == ["DDP", "relaxc run"]
    assert "Each of the two hosts has two GPUs" in page, page


@pytest.mark.slow
def test_the_check_fails_if_the_driver_refuses_the_kernels(tmp_path: Path) -> None:
    check = start_check(tmp_path, "--only", "sockets", MOCK_GPU_DEVICES="2", MOCK_GPU_LOAD_ERROR="209")
    page = page_of(check, tmp_path)
    assert check.returncode == 1
    assert re.search(r"^\| relaxc run --spec .* \| \W*failed.*goes on with offload=True", page, re.MULTILINE), page


@pytest.mark.slow
def test_two_hosts_write_the_same_page(tmp_path: Path) -> None:
    options = ("--first=127.0.0.1", f"--port={free_port()}", "--only", "own-links")
    checks = {name: start_check(tmp_path / name, *options, RELAXC_HOST=name) for name in "ab"}
    for name, check in checks.items():
        page = page_of(check, tmp_path / name)
        assert methods_in(page) == ["DDP", "relaxc run", "relaxc run --spec four_bits", RING]
        assert "2 workers run on 2 hosts" in page and "## Versions (host 2)" in page, page
