"""Builds a plan and the C++ runtime in a background process, so that a later `Plan.attach` compiles nothing.

That process imports this module too. It never imports torch, and it imports the compiler only if it has to compile.
"""

import shutil
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
lazy import torch

from relaxc.autotune.early_build import stop_runtime_build
from relaxc.base import resources
from relaxc.base.background import BackgroundCall
from relaxc.build import cache
from relaxc.build.compiler import cpu_from_system, kernel_flags
from relaxc.build.kernels import ALL_DTYPES, Targets, architecture_for
from relaxc.build.runtime_library import TorchFlags, build_runtime, find_cached_runtime, import_torch, torch_flags
from relaxc.errors import BuildError, RelaxError
from relaxc.predict.cost_model import CANDIDATES
lazy from relaxc.attach.plan import Plan, open_plan
lazy from relaxc.compiler import driver, pipeline

KIND = "autotuned"
"""The folder of these plans in the cache."""


class BuildRequest(msgspec.Struct, frozen=True):
    """The spec to build, the dtypes and GPU architectures to compile it for, and the flags of torch for the runtime."""

    spec: str
    dtypes: tuple[str, ...]
    architectures: tuple[str, ...]
    torch: TorchFlags

    @property
    def key(self) -> str:
        """The key in the cache. Unlike the key of `compile_plan`, it needs no check of the spec and no C++ compiler."""
        return cache.key_of([cache.fingerprint(), repr(self), str(cpu_from_system()), *kernel_flags()])


class BuildResult(msgspec.Struct, frozen=True):
    """The folder of the plan, and the library of the runtime."""

    folder: str
    runtime: str


class PlanBuild:
    """Starts to build the kernels of `spec` for `device`, and the runtime. No method blocks.

    If the cache has both, the plan is ready at once, and no process starts.

    `spec` is the name of a spec of the library. If several processes of a host build the same spec, only one of
    them does the work. The build ends when this object is deleted.

    The plan fits only parameters of `dtypes`, since each dtype adds to the time of the build. It has the same hash
    as the plan for all dtypes. `BackgroundCall` describes `is_idle`.
    """

    def __init__(
        self, spec: str, device: torch.device, dtypes: Collection[str] = ALL_DTYPES, is_idle: bool = False
    ) -> None:
        self.dtypes = frozenset(dtypes)
        self._call: BackgroundCall[BuildResult] | None = None
        self._plan: Plan | None = None
        self._error = ""
        try:
            request = BuildRequest(spec, tuple(sorted(self.dtypes)), architectures_of(device), torch_flags())
        except BuildError as error:  # torch is too old
            self._error = error.message
            return
        if built := _find_cached(request):
            self._open(built)
        else:
            if not is_idle:
                stop_runtime_build()
            self._call = BackgroundCall(f"{__name__}:build", request, BuildResult, is_idle)

    @property
    def is_ready(self) -> bool:
        return self.plan is not None

    @property
    def plan(self) -> Plan | None:
        """The plan, or None while it is being built and after a failure."""
        if self._call is not None and (built := self._call.result) is not None:
            self._call = None
            self._open(built)
        return self._plan

    @property
    def error(self) -> str:
        """Why the build has failed, or else an empty string."""
        return self._error if self._call is None else self._call.error

    def _open(self, built: BuildResult) -> None:
        try:
            self._plan = replace(open_plan(Path(built.folder)), runtime=Path(built.runtime))
        except RelaxError as error:  # The user may delete the cache at any time.
            self._error = error.message


def _find_cached(request: BuildRequest) -> BuildResult | None:
    prebuilt = msgspec.structs.replace(request, dtypes=ALL_DTYPES)
    folder = cache.lookup(KIND, request.key) or cache.lookup(KIND, prebuilt.key)
    runtime = find_cached_runtime(request.torch)
    return BuildResult(str(folder), str(runtime)) if folder and runtime else None


def architectures_of(device: torch.device) -> tuple[str, ...]:
    """Return the CUDA architecture of a device, such as ("sm_80",), or nothing if it is not a GPU of NVIDIA."""
    torch = import_torch()
    if device.type != "cuda" or torch.version.hip:
        return ()
    return (architecture_for(torch.cuda.get_device_capability(device)),)


def build(request: BuildRequest) -> BuildResult:
    """Build the plan and the runtime. The process of a `PlanBuild` runs this function."""
    runtime, folder = run_in_parallel(partial(build_runtime, torch=request.torch), partial(_build_plan, request))
    return BuildResult(str(folder), str(runtime))


def _build_plan(request: BuildRequest) -> Path:
    def write(folder: Path) -> None:
        # A file in the working directory must not hide a spec of the library.
        source = pipeline.read_spec(resources.folder("specs") / f"{request.spec}.relax")
        # On a GPU, only the self-test and offloading need the CPU's kernels.
        require_compiler = not request.architectures
        targets = Targets(architectures=request.architectures, dtypes=request.dtypes, require_compiler=require_compiler)
        compiled = driver.compile_plan(source, {}, Path(source.name).name, targets=targets)
        shutil.copytree(compiled.folder, folder, dirs_exist_ok=True)

    return cache.get_or_build(KIND, request.key, write, what="the plan", report=cache.on_stderr)


def build_default_plans(dtypes: tuple[str, ...] = ("f32",), architectures: Sequence[str] = ()) -> None:
    """Build the runtime and each of the autotuner's candidates, in this process.

    The plans are for parameters of `dtypes`, on CPUs and on GPUs of each of the `architectures`. `dtypes` must be
    sorted, since it is a part of the cache's key. Raises BuildError (RX05).
    """
    torch = torch_flags()

    def build_candidate(spec: str) -> None:
        for device_architectures in ((), *((architecture,) for architecture in architectures)):
            _build_plan(BuildRequest(spec, dtypes, device_architectures, torch))

    run_in_parallel(partial(build_runtime, torch=torch), *(partial(build_candidate, each.spec) for each in CANDIDATES))


def run_in_parallel[Result](*builds: Callable[[], Result]) -> list[Result]:
    """Run each build in a thread, and return the results. The compilers that they wait for don't hold the GIL."""
    with ThreadPoolExecutor(len(builds)) as pool:
        return list(pool.map(lambda build: build(), builds))
