"""Starts the runtime's build when a script imports torch, so that it overlaps with loading the model and the data."""

import os
from contextlib import suppress
from pathlib import Path

from relaxc.base.background import BackgroundCall
from relaxc.base.run_environment import SPEC
from relaxc.build.runtime_library import TorchFlags, build_runtime, carried_runtime, runtime_is_missing, torch_flags
from relaxc.errors import BuildError

_builds: list[BackgroundCall[None]] = []
"""Keeps the build alive until this process ends, or until `stop_runtime_build`."""


def start_runtime_build() -> None:
    """Build the runtime in the background, if the cache lacks it and the run is likely to need it.

    With a named spec, the first step waits for the runtime. An autotuned run may stay with DDP, so its build gets
    the idle priority. A failure is ignored here. It happens again, and is reported, if the run needs the runtime.
    """
    spec = os.environ.get(SPEC)
    if os.environ.get("LOCAL_RANK", "0") != "0" or not (spec or _has_several_hosts()):
        return
    with suppress(BuildError):
        if runtime_is_missing() and not (spec and carried_runtime(Path(spec))):
            _builds.append(BackgroundCall(f"{__name__}:build", torch_flags(), type(None), is_idle=not spec))


def stop_runtime_build() -> None:
    """Stop the early build, so that a normal-priority build can take over. Finished object files stay in the cache."""
    _builds.clear()  # Dropping the last reference to a BackgroundCall ends its process.


def build(torch: TorchFlags) -> None:
    """Build the runtime. The background process runs this function, and never imports torch."""
    build_runtime(torch=torch)


def _has_several_hosts() -> bool:
    """Guess from the launcher's environment variables whether the run has several hosts."""
    if "LOCAL_WORLD_SIZE" in os.environ:
        return os.environ.get("WORLD_SIZE") != os.environ["LOCAL_WORLD_SIZE"]
    if "SLURM_NNODES" in os.environ:
        return os.environ["SLURM_NNODES"] != "1"
    return not os.environ.get("MASTER_ADDR", "localhost").startswith(("localhost", "127.", "::1"))
