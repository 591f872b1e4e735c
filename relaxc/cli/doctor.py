"""`relaxc doctor`: checks the tools that relaxc needs on this host, and says how to install each missing tool.

It works without torch, without a compiler and without a home folder.
"""

import importlib.metadata
import importlib.util
import json
import os
import platform
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

import relaxc
from relaxc.base.resources import FOLDERS, MissingResource, folder
from relaxc.base.units import format_bytes
from relaxc.build import cache
from relaxc.build.compiler import INSTALL, cpu_from_system, find
from relaxc.build.runtime_library import import_torch, load_error
from relaxc.cli.finding import Finding, Level
from relaxc.errors import BuildError
from relaxc.tools.hosts.hosts import emulation_error
lazy from relaxc.cli.network_report import examine_network
lazy from relaxc.cli.reachability import examine_store

TORCH_SECONDS = 120
"""The time limit for importing torch, which takes long when the disk has not cached it."""
SELF_TEST_SECONDS = 900
"""The time limit for the self-test on a GPU, which may have to build the runtime first."""


COLORS = {Level.OK: "green", Level.WARN: "yellow", Level.MISSING: "red"}


def doctor(store: str | None = None, network: bool = False) -> int:
    """Print the table of findings, then the advice. `store` and `network` are the options that select another check."""
    if network:
        import_torch()  # Its error says how to install torch.
        examine_network()
        return 0
    if store is not None:
        findings = list(examine_store(store))
        _print(findings)
        return 1 if any(finding.level is Level.MISSING for finding in findings) else 0
    _print(examine())
    print("To report a problem, paste this output into the issue.")
    return 0


def _print(findings: list[Finding]) -> None:
    table = Table("", "part", box=None, pad_edge=False, header_style="bold")
    table.add_column("found", overflow="fold")
    for finding in findings:
        color = COLORS[finding.level]
        table.add_row(f"[{color}]{finding.level}[/{color}]", finding.name, escape(finding.detail))
    console = Console()
    console.print(table)
    for finding in findings:
        if finding.help:
            console.print(f"{finding.name}: {finding.help}", highlight=False, markup=False, soft_wrap=True)


def examine() -> list[Finding]:
    """All findings, in the order in which a user would fix them. With a GPU they include the kernels' self-test."""
    torch = _ask_torch()
    return [
        Finding("python", Level.OK, f"{platform.python_version()} ({sys.executable})"),
        _relaxc(),
        _compiler(),
        _cpu(),
        _headers(),
        *_torch(torch),
        *_gpu(torch),
        _cache(),
        *_runtime(torch),
        _package("lark", "pip install lark"),
        _package("jinja2", "pip install jinja2"),
        _hosts(),
    ]


def _relaxc() -> Finding:
    try:
        for name in FOLDERS:
            folder(name)
    except MissingResource as error:
        help = "install it again from a checkout: pip install --force-reinstall --no-deps ./relaxc"
        return Finding("relaxc", Level.MISSING, str(error), help)
    return Finding("relaxc", Level.OK, f"{relaxc.__version__} ({Path(relaxc.__file__).parent})")


def _compiler() -> Finding:
    try:
        compiler = find()
    except BuildError as error:
        return Finding("C++ compiler", Level.MISSING, error.message, error.help or INSTALL)
    return Finding("C++ compiler", Level.OK, f"{compiler.version} ({' '.join(compiler.command)})")


def _cpu() -> Finding:
    cpu = cpu_from_system()
    vectors = [flag for flag in ("avx2", "avx512f", "sve", "asimd") if flag in cpu.flags]
    detail = f"{cpu.architecture}, {os.cpu_count()} cores, {' '.join(vectors) or 'no wide vectors'}"
    if cpu.flags:
        return Finding("processor", Level.OK, detail)
    help = "compile plans on this host: it can't run plans from other hosts"
    return Finding("processor", Level.WARN, f"{detail}; its flags are unknown", help)


def _headers() -> Finding:
    path = Path(sysconfig.get_path("include")) / "Python.h"
    if path.is_file():
        return Finding("Python.h", Level.OK, str(path))
    remedy = f"apt-get install python{sysconfig.get_python_version()}-dev (Debian)"
    return Finding("Python.h", Level.MISSING, f"not in {path.parent}", remedy)


# --- torch


def _ask_torch() -> Mapping[str, Any] | str:
    """Ask another process about torch: the facts of build/torch_report.py, or a line with the error.

    The additional key `runtime_error` says why the cached runtime doesn't load, and is empty if it does.
    """
    output, error = _run_module("relaxc.build.torch_report", TORCH_SECONDS)
    facts = [line for line in output if line.startswith("{")]
    return {**json.loads(facts[-1]), "runtime_error": error} if facts else error


def _run_module(name: str, seconds: float) -> tuple[list[str], str]:
    """Run a module in another process. Return the lines of its output, and a line with the error if it has failed."""
    root = str(Path(relaxc.__file__).parent.parent)
    paths = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH", "")]))
    try:
        done = subprocess.run(
            [sys.executable, "-m", name],
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
            env={**os.environ, "PYTHONPATH": paths},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return [], f"asking torch failed: {error}"
    errors = [line for line in done.stderr.splitlines() if "BuildError: " in line] or done.stderr.splitlines()[-1:]
    last = errors[-1].split("BuildError: ")[-1] if errors else f"python ended with status {done.returncode}"
    return done.stdout.splitlines(), last if done.returncode else ""


def _torch(torch: Mapping[str, Any] | str) -> Iterator[Finding]:
    if isinstance(torch, str):
        yield Finding("torch", Level.MISSING, torch, "pip install torch")
        return
    yield Finding("torch", Level.OK, str(torch["version"]))
    if torch["gloo"]:
        backends = "gloo, nccl" if torch["nccl"] else "gloo"
        yield Finding("torch.distributed", Level.OK, backends)
    else:
        help = "install a torch that was built with distributed and gloo"
        yield Finding("torch.distributed", Level.MISSING, "no gloo in this torch", help)


def _gpu(torch: Mapping[str, Any] | str) -> Iterator[Finding]:
    """The findings of cli/gpu_report.py, if torch has an accelerator."""
    if isinstance(torch, str) or not torch["gpu"]:
        return
    output, error = _run_module("relaxc.cli.gpu_report", SELF_TEST_SECONDS)
    for found in (json.loads(line) for line in output if line.startswith("{")):
        yield Finding(**found | {"level": Level(found["level"])})
    if error:
        yield Finding("self-test", Level.WARN, error, "attach with offload=True, which runs no kernel on the GPU")


def _runtime(torch: Mapping[str, Any] | str) -> Iterator[Finding]:
    if isinstance(torch, str):
        return
    if torch["runtime"] and torch["runtime_error"]:
        error = load_error(Path(torch["runtime"]), torch["runtime_error"])
        yield Finding("runtime", Level.MISSING, error.message, error.help or "")
    elif torch["runtime"]:
        yield Finding("runtime", Level.OK, str(torch["runtime"]))
    else:
        detail = f"not built for torch {torch['version']} yet"
        yield Finding("runtime", Level.WARN, detail, "the first run with a plan builds it, which takes a minute or two")


# --- files, packages and the demo


def _cache() -> Finding:
    warnings: list[str] = []
    try:
        root = cache.writable_root(warnings.append)
    except BuildError as error:
        return Finding("cache", Level.MISSING, error.message, error.help or cache.SET_CACHE)
    if warnings:
        return Finding("cache", Level.WARN, warnings[0], cache.SET_CACHE)
    content = f"{format_bytes(size)}, may be deleted at any time" if (size := _size(root)) else "empty"
    return Finding("cache", Level.OK, f"{root}, {content}")


def _size(root: Path) -> int:
    """The bytes of all files below `root`. Another process may delete some of them meanwhile."""
    size = 0
    for folder_name, _, names in os.walk(root):
        for name in names:
            with suppress(FileNotFoundError):
                size += (Path(folder_name) / name).lstat().st_size
    return size


def _package(name: str, help: str) -> Finding:
    if importlib.util.find_spec(name):
        return Finding(name, Level.OK, importlib.metadata.version(name))
    return Finding(name, Level.WARN, "not installed: relaxc can load plans, but not compile specs", help)


def _hosts() -> Finding:
    """Check whether `relaxc hosts` works by creating two hosts, since many system settings can prevent it."""
    if error := emulation_error():
        return Finding("emulated hosts", Level.WARN, f"`relaxc hosts` can't run here: {error.reason}", error.help)
    return Finding("emulated hosts", Level.OK, "network namespaces and TUN devices")
