"""The build cache: one folder for each compiled artifact, named after everything that its content depends on.

    CACHE/KIND/KEY/            a complete entry, whose file LISTING lists the other files
    CACHE/KIND/.KEY.lock       locked while KEY is built
    CACHE/KIND/.KEY.idle       the same for builds with the idle priority
    CACHE/KIND/.KEY.XXXXXXXX/  a build in progress or interrupted; a later build removes it once it is old
    CACHE/logs/KEY.log         the compiler's output if the build of KEY failed

Entries never become outdated, since another torch, compiler or processor leads to another key. The whole cache may be
deleted at any time.

A *listing* is a JSON file in a folder with the size and SHA-256 of every other file, by which damage is noticed. A
*fingerprint* of the installed relaxc keeps a cached plan from being used after relaxc itself has changed.
"""

import hashlib
import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
lazy import fcntl

import msgspec
lazy from filelock import FileLock, Timeout  # A cache hit needs no lock.

from relaxc.base import resources
from relaxc.base.resources import cache_folder, why_untrusted
from relaxc.errors import BuildError
from relaxc.version import __version__
lazy from relaxc.base.background import has_idle_priority

Report = Callable[[str], None]
"""Takes one line of progress, without a line end."""

LISTING = "entry.json"
REPORT_WAIT_AFTER = 3.0
"""Seconds until a wait for the build of another process is reported, and between two checks of the build's status."""
LOCK_TIMEOUT = 1800.0
"""Seconds after which waiting for another process's build fails."""
SET_CACHE = "set RELAXC_CACHE to a folder on a local disk that only you can write"

Build = Callable[[Path], None]
"""Writes the files of an entry into the given folder."""
Status = Callable[[], str]
"""Says how far the build of an entry is, also in a process that only waits for the build."""

SUFFIXES = (".py", ".j2", ".h", ".relax", ".lark")


class ListedFile(msgspec.Struct, frozen=True):
    bytes: int
    sha256: str


class Listing(msgspec.Struct, frozen=True):
    """The files of a folder, by their relative POSIX path."""

    files: dict[str, ListedFile]


def write_listing(folder: Path, name: str) -> None:
    """List all files of `folder` in its file `name`, and flush them all to disk."""
    paths = sorted(p for p in folder.rglob("*") if p.is_file() and p != folder / name)
    listing = Listing({p.relative_to(folder).as_posix(): ListedFile(p.stat().st_size, _sha256(p)) for p in paths})
    (folder / name).write_bytes(msgspec.json.format(msgspec.json.encode(listing), indent=2))
    for path in [*paths, folder / name]:
        with path.open("rb") as file:
            os.fsync(file)


def read_listing(folder: Path, name: str) -> Listing | None:
    """The listing `name` of `folder`, or None if it is missing or cut short."""
    try:
        return msgspec.json.decode((folder / name).read_bytes(), type=Listing)
    except OSError, msgspec.DecodeError:
        return None


def first_damaged(folder: Path, listing: Listing) -> str | None:
    """The first listed file that is missing or differs from the listing, or None."""
    return next((name for name, file in listing.files.items() if not _is_intact(folder / name, file)), None)


def is_complete(folder: Path, name: str) -> bool:
    """Whether `folder` has the listing `name`, and every listed file is intact."""
    listing = read_listing(folder, name)
    return listing is not None and first_damaged(folder, listing) is None


def _is_intact(path: Path, file: ListedFile) -> bool:
    try:
        return path.stat().st_size == file.bytes and _sha256(path) == file.sha256
    except OSError:
        return False


def _sha256(path: Path) -> str:
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def on_stderr(line: str) -> None:
    """Print a line on stderr, in local rank 0 only: under torchrun all workers of a host request the same build."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        on_any_rank(line)


def on_any_rank(line: str) -> None:
    """Print a line on stderr, in any rank. The rank that gets the lock first builds, so it has to report."""
    sys.stderr.write(f"relaxc: {line}\n")
    sys.stderr.flush()


def key_of(parts: Iterable[str | bytes]) -> str:
    """A hash of all `parts` and their boundaries: 24 hexadecimal digits."""
    digest = hashlib.sha256()
    for part in parts:
        raw = part.encode() if isinstance(part, str) else part
        digest.update(len(raw).to_bytes(8, "little") + raw)
    return digest.hexdigest()[:24]


def lookup(kind: str, key: str) -> Path | None:
    """The folder of the entry `key`, or None if there is none or it is damaged."""
    entries = (root / kind / key for root in _trusted_roots())
    return next((entry for entry in entries if is_complete(entry, LISTING)), None)


def find_prefix(kind: str, prefix: str, fits: Callable[[Path], bool] = lambda _: True) -> Path | None:
    """The folder of an intact entry whose key starts with `prefix` and that `fits` accepts, or None."""
    entries = (entry for root in _trusted_roots() for entry in sorted((root / kind).glob(f"{prefix}*")))
    return next((entry for entry in entries if is_complete(entry, LISTING) and fits(entry)), None)


def get_or_build(kind: str, key: str, build: Build, *, what: str, report: Report, status: Status | None = None) -> Path:
    """The folder of the entry `key`. If it is not in the cache, `build` makes it.

    If several processes ask for the same entry, one builds it and the others wait. `what` describes the entry in
    progress lines and errors, and a process that waits reports each new `status`. Raises BuildError: RX0504 if the
    cache can't be written, RX0505 if another process holds the lock for too long. Errors of `build` pass through.
    """
    if entry := lookup(kind, key):
        return entry
    root = writable_root(report)
    try:
        (root / kind).mkdir(parents=True, exist_ok=True)
        with _locked(root / kind / _lock_name(key), what, report, status):
            return _build_entry(root / kind, key, build)
    except OSError as error:
        message = f"the cache {root} can't be written: {error.strerror or error}"
        raise BuildError("RX0504", message, SET_CACHE) from error


def _lock_name(key: str) -> str:
    """Return the name of a build's lock. Idle-priority builds may starve, so they have a lock of their own."""
    return f".{key}.idle" if has_idle_priority() else f".{key}.lock"


def log_path(folder: Path, key: str) -> Path:
    """The compiler's log for the entry `key`, which is being built in `folder`. It outlives a failed build."""
    return folder.parents[1] / "logs" / f"{key}.log"


def _build_entry(parent: Path, key: str, build: Build) -> Path:
    """Build the entry `key` in `parent`. Another host may build it too, since a lock on NFS may be only local."""
    entry = parent / key
    if is_complete(entry, LISTING):  # another process built it while this one waited for the lock
        return entry
    _remove_leftovers(parent, key)
    with temporary_folder(entry, stat.S_IMODE(parent.stat().st_mode)) as folder:  # a cache may be shared
        build(folder)
        write_listing(folder, LISTING)
        if os.path.lexists(entry) and not is_complete(entry, LISTING):
            _remove(entry)
        try:
            folder.rename(entry)
        except OSError:
            if not is_complete(entry, LISTING):
                raise
    return entry


def _remove_leftovers(parent: Path, key: str) -> None:
    """Remove the builds of `key` that are too old to be in progress."""
    for path in parent.glob(f".{key}.????????"):
        with suppress(FileNotFoundError):  # the build has just ended
            if time.time() - path.lstat().st_mtime > LOCK_TIMEOUT:
                _remove(path)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@contextmanager
def temporary_folder(target: Path, mode: int) -> Iterator[Path]:
    """Create a folder with this mode beside `target`, and remove it at the end unless it was renamed."""
    folder = Path(tempfile.mkdtemp(prefix=f".{target.name}.", dir=target.parent))
    try:
        folder.chmod(mode)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _locked(path: Path, what: str, report: Report, status: Status | None) -> Iterator[None]:
    path = _lockable(path)
    lock = FileLock(path)
    deadline = time.monotonic() + LOCK_TIMEOUT
    reported = ""
    while not lock.is_locked:
        try:
            lock.acquire(timeout=REPORT_WAIT_AFTER)
        except Timeout:
            line = f"waiting for another process that builds {what}" + (f": {status()}" if status else "")
            if line != reported:
                report(line)
                reported = line
            if time.monotonic() > deadline:
                message = f"another process has been building {what} for {LOCK_TIMEOUT / 60:.0f} minutes"
                raise BuildError("RX0505", message, f"end the process that holds {path}, then try again") from None
    try:
        yield
    finally:
        lock.release()


def _lockable(path: Path) -> Path:
    """Return `path`, or a file in the temporary cache if the disk of `path` has no locks, as some NFS mounts do.

    A lock only has to keep the processes of this host from building the same entry at once.
    """
    with tempfile.TemporaryFile(dir=path.parent) as probe, suppress(OSError):
        fcntl.flock(probe, fcntl.LOCK_EX)
        return path
    local = fallback_root()
    if path.is_relative_to(local) or _why_not_writable(local) or _why_untrusted(local):
        raise BuildError("RX0504", f"the disk of {path.parent} can't lock files", SET_CACHE)
    return local / path.name


# --- the folder of the cache


def writable_root(report: Report) -> Path:
    """Return the user's cache folder. If it can't be written or trusted, report this and return a temporary cache.

    Raises BuildError RX0504 if neither folder can be used.
    """
    first, second = _roots()
    reason = _why_not_writable(first) or _why_untrusted(first)
    if reason is None:
        return first
    if _why_not_writable(second) or _why_untrusted(second):
        raise BuildError("RX0504", f"neither {first} nor {second} can be used: {reason}", SET_CACHE)
    report(f"the cache {first} can't be used ({reason}): using {second}")
    return second


def _roots() -> tuple[Path, Path]:
    """The user's cache folder and the temporary one, in the order in which entries are searched."""
    fallback = fallback_root()
    try:
        return cache_folder(), fallback
    except RuntimeError:  # the user has no home directory
        return fallback, fallback


def _trusted_roots() -> list[Path]:
    """The cache folders from which libraries may be loaded."""
    return [root for root in dict.fromkeys(_roots()) if _why_untrusted(root) is None]


def fallback_root() -> Path:
    return Path(tempfile.gettempdir()) / f"relaxc-{os.getuid()}"


def _why_not_writable(root: Path) -> str | None:
    """The reason why `root` can't be written, or None if it can. Creates the folder if it is missing."""
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=root):
            return None
    except OSError as error:
        return error.strerror or str(error)


def _why_untrusted(root: Path) -> str | None:
    """Like `why_untrusted`, but also refuse a link in place of the temporary cache, since anyone may create one."""
    return "it is a link" if root == fallback_root() and root.is_symlink() else why_untrusted(root)


@cache
def fingerprint() -> str:
    """A hash of the version and of the paths, sizes and times of all source files.

    The version alone is not enough: the files of a checkout change without it. The hash is computed once, since a
    process goes on with the modules that it has loaded.
    """
    folders = [resources.PACKAGE, *(resources.folder(name) for name in resources.FOLDERS if name != "docs")]
    return key_of([__version__, *(line for folder in folders for line in _describe_files(folder))])


def _describe_files(folder: Path | str) -> Iterator[str]:
    """Yield the path, size and time of each source file. `Path.rglob` would slow down every `relaxc.compile`."""
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        if entry.name.endswith(SUFFIXES):
            status = entry.stat()
            yield f"{entry.path} {status.st_size} {status.st_mtime_ns}"
        elif entry.is_dir() and entry.name != "__pycache__":
            yield from _describe_files(entry.path)
