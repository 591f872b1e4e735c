"""The client of tests/support/forked_python/ behaves like a new Python."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from forked_python import forked_python
from torchrun import start_command
from waiting import HANG, until
from worker_processes import exists

pytestmark = pytest.mark.slow

DESCRIBES = """
import atexit, os, sys, beside
atexit.register(print, "at exit", file=sys.stderr)
print(__name__, sys.argv[1:], os.environ["GIVEN"], os.getcwd(), input(), "torch" in sys.modules)
sys.exit(3)
"""
WAITS = f"import os, time; print(os.getpid()); time.sleep({HANG})"


def test_a_script_gets_its_arguments_and_streams_and_ends_with_its_status(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(DESCRIBES)
    (tmp_path / "beside.py").touch()
    done = subprocess.run(
        [*forked_python(), "script.py", "a"], cwd=tmp_path, env=os.environ | {"GIVEN": "b"}, input="c",
        capture_output=True, text=True, timeout=HANG, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (3, f"__main__ ['a'] b {tmp_path} c True\n", "at exit\n")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_fork(number: int) -> None:
    with start_command(*forked_python(), "-c", WAITS) as process:
        fork = int(process.stdout.readline())
        process.send_signal(number)
        assert process.wait(HANG) != 0
    assert not exists(fork)


def test_a_killed_server_is_replaced() -> None:
    """The import of `this` gives the test a server of its own. The fork's parent is in the server's process group."""
    python = [*forked_python("this"), "-c"]
    kills = "import os; print(server := os.getpgid(os.getppid())); os.killpg(server, 9)"
    killed = subprocess.run([*python, kills], capture_output=True, text=True, timeout=HANG, check=False)
    until(lambda: not Path(f"/proc/{int(killed.stdout)}/fd/0").exists())
    subprocess.run([*python, ""], timeout=HANG, check=True)


def test_a_failed_import_is_reported() -> None:
    done = subprocess.run(
        [*forked_python("absent"), "-c", ""], capture_output=True, text=True, timeout=HANG, check=False
    )
    assert done.returncode == 1 and "No module named 'absent'" in done.stderr
