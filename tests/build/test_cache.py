import errno
import fcntl
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
from filelock import FileLock

from relaxc.base import resources
from relaxc.build import cache
from relaxc.cli import main
from relaxc.errors import BuildError


def build_thing(folder: Path) -> None:
    (folder / "thing").write_text("whole")


def must_not_build(folder: Path) -> None:
    raise AssertionError("built again")


def get_thing(
    key: str = "k", build: Callable[[Path], None] = build_thing, report: Callable[[str], None] = lambda line: None
) -> Path:
    return cache.get_or_build("things", key, build, what="a thing", report=report)


def test_an_entry_is_built_once(root: Path) -> None:
    entry = get_thing()
    assert entry == root / "things" / "k"
    assert get_thing(build=must_not_build) == entry
    assert cache.lookup("things", "k") == entry
    assert cache.lookup("things", "other") is None
    assert cache.find_prefix("things", "") == entry


def test_a_key_depends_on_the_boundaries_of_its_parts() -> None:
    assert cache.key_of(["ab", "c"]) != cache.key_of(["a", "bc"])
    assert cache.key_of(["ab"]) == cache.key_of([b"ab"])


@pytest.mark.parametrize(
    "damage", ["truncate", "alter", "remove", "remove listing", "truncate listing", "file instead of folder"]
)
def test_a_damaged_entry_is_built_again(root: Path, damage: str) -> None:
    entry = get_thing()
    thing, listing = entry / "thing", entry / cache.LISTING
    match damage:
        case "truncate":
            thing.write_text("who")
        case "alter":
            thing.write_text("whale")
        case "remove":
            thing.unlink()
        case "remove listing":
            listing.unlink()
        case "truncate listing":
            listing.write_bytes(listing.read_bytes()[:20])
        case "file instead of folder":
            thing.unlink()
            listing.unlink()
            entry.rmdir()
            entry.write_text("")
    assert cache.lookup("things", "k") is None
    assert (get_thing() / "thing").read_text() == "whole"


def test_a_failed_build_leaves_nothing(root: Path) -> None:
    def fail(folder: Path) -> None:
        build_thing(folder)
        raise BuildError("RX0503", "does not compile")

    with pytest.raises(BuildError, match="does not compile"):
        get_thing(build=fail)
    assert [p.name for p in (root / "things").iterdir()] == [".k.lock"]
    assert (get_thing() / "thing").read_text() == "whole"


def test_a_full_disk_raises_an_error_with_advice(root: Path) -> None:
    def fill(folder: Path) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.raises(BuildError, match="No space left on device") as caught:
        get_thing(build=fill)
    assert caught.value.code == "RX0504"
    assert "RELAXC_CACHE" in (caught.value.help or "")


# --- other processes

BUILDER = """
import sys
from pathlib import Path
from relaxc.build import cache

cache.REPORT_WAIT_AFTER = 0.2

def make(folder):
    (folder / "thing").write_text("half")
    print("building", flush=True)
    sys.stdin.read()
    (folder / "thing").write_text("whole")

entry = cache.get_or_build("things", "k", make, what="a thing", report=lambda line: print(line, flush=True))
print((entry / "thing").read_text(), flush=True)
"""


def builder() -> subprocess.Popen[str]:
    """Start a process whose build ends when its input is closed."""
    return subprocess.Popen([sys.executable, "-c", BUILDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_one_process_builds_and_the_other_waits(root: Path) -> None:
    first = builder()
    assert line(first) == "building"
    second = builder()
    assert line(second) == "waiting for another process that builds a thing"
    assert first.stdin is not None
    first.stdin.close()
    assert [line(first), line(second)] == ["whole", "whole"]
    assert [first.wait(), second.wait()] == [0, 0]


def test_an_interrupted_build_is_removed_and_repeated(root: Path) -> None:
    killed = builder()
    assert line(killed) == "building"
    left = list((root / "things").glob(".k.????????"))
    killed.send_signal(signal.SIGKILL)
    killed.wait()
    assert len(left) == 1
    assert (left[0] / "thing").read_text() == "half"
    assert cache.lookup("things", "k") is None
    os.utime(left[0], (0, 0))
    assert (get_thing() / "thing").read_text() == "whole"
    assert not left[0].exists()


def test_two_hosts_whose_locks_are_local_both_get_the_entry(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def build_while_the_other_builds(folder: Path) -> None:
        get_thing()
        build_thing(folder)

    monkeypatch.setattr(cache, "_locked", lambda *_: nullcontext())
    assert (get_thing(build=build_while_the_other_builds) / "thing").read_text() == "whole"


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS])
def test_a_cache_on_a_disk_without_locks_is_locked_on_the_local_disk(
    root: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def flock(file, operation, real=fcntl.flock) -> None:
        if Path(f"/proc/self/fd/{file if isinstance(file, int) else file.fileno()}").readlink().is_relative_to(root):
            raise OSError(code, os.strerror(code))
        real(file, operation)

    def build_under_the_lock(folder: Path) -> None:
        with pytest.raises(TimeoutError):
            FileLock(cache.fallback_root() / ".k.lock").acquire(timeout=0)
        build_thing(folder)

    monkeypatch.setattr(fcntl, "flock", flock)
    assert get_thing(build=build_under_the_lock) == root / "things" / "k"


def test_waiting_for_a_lock_ends_after_the_timeout(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "REPORT_WAIT_AFTER", 0.1)
    monkeypatch.setattr(cache, "LOCK_TIMEOUT", 0.3)
    holder = builder()
    assert line(holder) == "building"
    lines: list[str] = []
    try:
        with pytest.raises(BuildError, match="another process has been building a thing") as caught:
            get_thing(report=lines.append)
    finally:
        holder.kill()
        holder.wait()
    assert caught.value.code == "RX0505"
    assert lines == ["waiting for another process that builds a thing"]


def test_compile_names_a_lock_that_is_never_released(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["compile", "allreduce", "-o", str(tmp_path / "plan")]
    assert main.status(command) == 0
    (entry,) = (path for path in (root / "plans").iterdir() if path.is_dir())
    shutil.rmtree(entry)
    monkeypatch.setattr(cache, "REPORT_WAIT_AFTER", 0.01)
    monkeypatch.setattr(cache, "LOCK_TIMEOUT", 0.0)
    lock = entry.with_name(f".{entry.name}.lock")
    with lock.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert main.status(command) == 1
    said = capsys.readouterr().err
    assert "error[RX0505]: another process has been building the plan allreduce" in said
    assert f"end the process that holds {lock}" in said


def test_a_waiter_reports_each_new_status_once(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "REPORT_WAIT_AFTER", 0.01)
    (root / "things").mkdir(parents=True)
    holder, states, lines = FileLock(root / "things" / ".k.lock"), ["1 of 2", "1 of 2", "2 of 2"], []

    def status() -> str:
        if len(states) == 1:
            holder.release()
        return states.pop(0)

    holder.acquire()
    cache.get_or_build("things", "k", lambda folder: None, what="a thing", report=lines.append, status=status)
    assert lines == [f"waiting for another process that builds a thing: {done} of 2" for done in (1, 2)]


# --- the folder of the cache


def test_a_fallback_is_used_and_reported_if_the_cache_is_not_writable(root: Path) -> None:
    root.write_text("a file is in the way")
    lines: list[str] = []
    entry = get_thing(report=lines.append)
    assert entry.is_relative_to(cache.fallback_root())
    assert len(lines) == 1
    assert str(root) in lines[0]
    assert str(cache.fallback_root()) in lines[0]
    assert get_thing(build=must_not_build, report=lines.append) == entry
    assert len(lines) == 1


def test_a_read_only_cache_is_read_and_new_entries_go_to_the_fallback(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = get_thing()
    real = cache._why_not_writable  # root, who runs CI, can write a read-only folder
    monkeypatch.setattr(
        cache, "_why_not_writable", lambda path: "Read-only file system" if path == root else real(path)
    )
    assert get_thing(build=must_not_build) == entry
    assert get_thing("new").is_relative_to(cache.fallback_root())


def test_an_error_if_neither_cache_nor_fallback_is_writable(root: Path) -> None:
    root.write_text("")
    cache.fallback_root().write_text("")
    with pytest.raises(BuildError, match=r"neither .+ can be used") as caught:
        get_thing()
    assert caught.value.code == "RX0504"


def test_a_fallback_that_others_can_write_is_not_trusted(root: Path) -> None:
    """Anyone can create the folder in /tmp first, and put a library there that relaxc would load."""
    root.write_text("")
    cache.fallback_root().mkdir()
    cache.fallback_root().chmod(0o777)
    with pytest.raises(BuildError, match="neither"):
        get_thing()


def test_the_fallback_is_used_without_a_home_directory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(cache, "cache_folder", no_home)
    assert get_thing().is_relative_to(cache.fallback_root())


def test_no_cache_is_in_the_working_directory(root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user has no HOME and no entry in /etc/passwd, and XDG_CACHE_HOME is relative."""
    for name in ("RELAXC_CACHE", "HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", "here")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    monkeypatch.chdir(tmp_path)
    assert get_thing().is_relative_to(cache.fallback_root())
    assert resources.cache_file("grammar", "tables") is None


def test_a_cache_that_others_can_write_is_not_used(root: Path) -> None:
    planted, lines = get_thing(), list[str]()
    assert resources.cache_file("grammar", "tables") == root / "grammar" / "tables"
    root.chmod(0o777)
    assert cache.lookup("things", "k") is None and resources.cache_file("grammar", "tables") is None
    assert get_thing(report=lines.append) != planted
    assert "other users can write it" in lines[0]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_the_cache_of_another_user_is_not_used(root: Path) -> None:
    get_thing()
    os.chown(root, 12345, 12345)
    assert cache.lookup("things", "k") is None
