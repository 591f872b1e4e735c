"""Compiles generated kernels, and caches them: C++ into a shared library, and CUDA into a cubin for each architecture.

A plan contains the results for its *targets*. `attach` compiles for any other processor or dtype that it meets.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from relaxc.base import resources
from relaxc.build import cache, nvrtc
from relaxc.build.cache import on_stderr
from relaxc.build.compiler import compile_file, find, kernel_flags, missing_flags
from relaxc.build.nvrtc import Compiled, Nvrtc
from relaxc.errors import BuildError
from relaxc.plan.manifest import Manifest
from relaxc.plan.parameters import ITEM_BYTES

LIBRARY_KIND = "kernels"
SOURCE = "kernels.cpp"
LIBRARY = "kernels.so"
CPU_FILE = "cpu.txt"
"""The processor that a library was compiled for. The file is beside the library in the cache."""
KERNEL_PARAMETERS = "const relaxrt_segment*, int64_t, const relaxrt_call*, int64_t, int64_t"

CUBIN_KIND = "cubins"
CUDA_SOURCE = "kernels.cu"
CUDA_KERNEL = re.compile(
    r'^extern "C" __global__ [^\n]* (?P<symbol>\w+)\(relaxrt_cuda_call .*?^}$', re.MULTILINE | re.DOTALL
)
"""The definition of a kernel, as codegen/kernels.cu.j2 writes it."""
CUBIN = "kernels.cubin"
PTX = "kernels.ptx"
"""The assembly from which the cubin was made. It is beside the cubin in the cache."""
LOG = "kernels.log"
ARCHITECTURES = ("sm_80", "sm_90", "sm_100")
"""A100, H100 and B200: the architectures that a plan is compiled for by default. `attach` compiles for others."""
FLAGS = (
    "--std=c++17",
    "--device-as-default-execution-space",  # NVRTC 13.0 otherwise takes a generic lambda in a kernel for host code
    "--fmad=false",  # a fused multiply-add rounds once, where the interpreter rounds twice
    "--device-int128",  # for accesses of 16 bytes
    "--ftz=false",
    "--prec-div=true",
    "--prec-sqrt=true",
    "--ptxas-options=-v",  # the log then has the registers and spills of each kernel
)

TARGET_NAMES = ("cpu", "cuda")
ALL_DTYPES = tuple(sorted(ITEM_BYTES))


def build_kernels(source: str) -> Path:
    """Compile generated kernels for this host's processor. The result is cached, and then needs no compiler.

    `source` may include headers of relaxrt/ only. Returns the path of the library in the cache. Raises BuildError:
    RX0501 if a compiler is needed and missing, RX0503 if it fails, RX0504 and RX0505 from the cache.
    """
    try:
        compiler = find()
    except BuildError:
        if library := find_cached_kernels(source):
            return library
        raise
    runtime = resources.folder("runtime")
    flags = [*kernel_flags(), *compiler.extra_kernel_flags]
    key = f"{_source_key(source)}-{cache.key_of([*flags, compiler.version, str(compiler.cpu)])}"

    def build(folder: Path) -> None:
        (folder / SOURCE).write_text(source)
        (folder / CPU_FILE).write_text(str(compiler.cpu))
        arguments = [*flags, f"-I{runtime}", SOURCE, "-o", LIBRARY]
        compile_file(compiler, arguments, folder, cache.log_path(folder, key))

    return cache.get_or_build(LIBRARY_KIND, key, build, what="these kernels", report=on_stderr) / LIBRARY


def find_cached_kernels(source: str) -> Path | None:
    """Return a cached library of `source` that this processor can run, whichever compiler built it, or None."""
    entry = cache.find_prefix(LIBRARY_KIND, _source_key(source), lambda each: not missing_flags(cpu_of(each / LIBRARY)))
    return entry / LIBRARY if entry else None


def cpu_of(library: Path) -> str:
    """Return the processor that a library in the cache was compiled for, as a manifest names it."""
    return library.with_name(CPU_FILE).read_text()


def _source_key(source: str) -> str:
    """Return a hash of the inputs that decide the kernels' results: the code, the headers and the fixed flags."""
    return cache.key_of([_code(source), *headers(resources.folder("runtime")), *kernel_flags()])


def _code(source: str) -> str:
    """The source without its lines of comment, so that specs with equal kernels share one build."""
    return re.sub(r"(?m)^//.*\n", "", source)


def build_kernels_for(source: str, plan: Manifest, dtypes: Collection[str]) -> Path:
    """Like `build_kernels`, but build only the kernels for `dtypes`. Reuse a cached library with all dtypes."""
    return find_cached_kernels(source) or build_kernels(only_for_dtypes(source, plan, dtypes))


def only_for_dtypes(source: str, plan: Manifest, dtypes: Collection[str]) -> str:
    """Return the C++ source of a plan, of which the compiler translates only the kernels for parameters of `dtypes`.

    The other kernels are first declared static, so the compiler drops them before it optimizes them.
    """
    if not (unused := _unused_symbols(plan, dtypes)):
        return source
    declarations = "".join(f"static void {symbol}({KERNEL_PARAMETERS});\n" for symbol in sorted(unused))
    return f'#include "relaxrt/abi.h"\nextern "C" {{\n{declarations}}}\n{source}'


def cuda_for_dtypes(source: str, plan: Manifest, dtypes: Collection[str]) -> str:
    """Return the CUDA source of a plan with only the kernels for parameters of `dtypes`."""
    unused = _unused_symbols(plan, dtypes)
    return CUDA_KERNEL.sub(lambda kernel: "" if kernel["symbol"] in unused else kernel[0], source)


def _unused_symbols(plan: Manifest, dtypes: Collection[str]) -> set[str]:
    kernels = [kernel for body in plan.bodies for kernel in body.kernels]
    return {kernel.symbol for kernel in kernels} - {kernel.symbol for kernel in kernels if kernel.dtype in dtypes}


def headers(runtime: Path) -> list[bytes]:
    """Names and contents of the headers in relaxrt/, which generated kernels may include."""
    paths = sorted((runtime / "relaxrt").rglob("*.h"))
    return [part for path in paths for part in (path.relative_to(runtime).as_posix().encode(), path.read_bytes())]


def build_cubin(source: str, architecture: str, major: int | None = None) -> Path:
    """Compile generated kernels for one architecture, such as sm_80. The result is cached.

    `source` may include headers of relaxrt/ only. `major` is the CUDA version of the driver, which guides the choice
    of NVRTC. Returns the path of the cubin in the cache; the compiler's LOG is in the same folder. Raises
    BuildError: RX0530 if there is no NVRTC, RX0531 if none knows the architecture, RX0532 if it rejects the source,
    RX0504 and RX0505 from the cache.
    """
    compiler = nvrtc.find(major, architecture)
    key = _cubin_key(source, architecture, compiler)

    def build(folder: Path) -> None:
        compiled = compile_for(compiler, source, architecture, cache.log_path(folder, key))
        (folder / CUBIN).write_bytes(compiled.cubin)
        (folder / PTX).write_text(compiled.ptx)
        (folder / LOG).write_text(compiled.log)

    what = f"kernels for {architecture}"
    return cache.get_or_build(CUBIN_KIND, key, build, what=what, report=on_stderr) / CUBIN


def build_cubin_for(
    source: str, plan: Manifest, dtypes: Collection[str], architecture: str, major: int | None = None
) -> Path:
    """Like `build_cubin`, but build only the kernels for `dtypes`. Reuse a cached cubin with all dtypes."""
    if entry := cache.lookup(CUBIN_KIND, _cubin_key(source, architecture, nvrtc.find(major, architecture))):
        return entry / CUBIN
    return build_cubin(cuda_for_dtypes(source, plan, dtypes), architecture, major)


def _cubin_key(source: str, architecture: str, compiler: Nvrtc) -> str:
    included = headers(resources.folder("runtime"))
    return cache.key_of([_code(source), *included, *FLAGS, architecture, str(compiler), PTX])


def compile_for(compiler: Nvrtc, source: str, architecture: str, log: Path) -> Compiled:
    """Compile `source` for one architecture. Raises BuildError RX0532, with the compiler's output in `log`."""
    options = [*FLAGS, f"--gpu-architecture={architecture}", f"--include-path={resources.folder('runtime')}"]
    try:
        return nvrtc.compile_source(compiler, source, CUDA_SOURCE, options)
    except nvrtc.CompileError as error:
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_text(f"{compiler} {' '.join(options)}\n\n{error}")
        lines = [line for line in str(error).splitlines() if "error" in line] or [str(error)]
        message = f"{compiler} failed for {architecture}: {lines[0]}"
        raise BuildError("RX0532", message, f"this is a bug of relaxc: please report it with {log}") from error


def cubin_name(architecture: str) -> str:
    """The file name of a cubin in a plan's folder."""
    return f"kernels.{architecture}.cubin"


@dataclass(frozen=True, slots=True)
class KernelResources:
    """The registers that one thread of a kernel uses, and its bytes of register spills and of local memory."""

    kernel: str
    registers: int
    spills: int
    local: int


def resources_in(log: str) -> Iterator[KernelResources]:
    """The resources of each kernel, read from the output of ptxas."""
    for part in re.split(r"Compiling entry function '", log)[1:]:
        memory = re.search(r"(\d+) bytes stack frame, (\d+) bytes spill stores", part)
        registers = re.search(r"Used (\d+) registers", part)
        if registers is not None:
            local, spills = (int(memory[1]), int(memory[2])) if memory else (0, 0)
            yield KernelResources(part.partition("'")[0], int(registers[1]), spills, local)


Capability = tuple[int, int]
"""The compute capability of a GPU: (8, 0) for sm_80."""


def usable_cubin(
    folder: Path, plan: Manifest, dtypes: Collection[str], capability: Capability, major: int | None = None
) -> Path:
    """Return the plan's cubin for a GPU of this capability. If the plan has none, call `rebuilt_cubin`."""
    architecture = newest_compatible(plan.architectures, capability)
    if architecture is not None:
        return folder / cubin_name(architecture)
    return rebuilt_cubin(folder, plan, dtypes, capability, major)


def rebuilt_cubin(
    folder: Path, plan: Manifest, dtypes: Collection[str], capability: Capability, major: int | None = None
) -> Path:
    """Build a cubin for parameters of `dtypes` from the source in the plan's `folder`.

    If possible, the cubin suits a driver of CUDA version `major`. Raises BuildError RX0534 if there is no NVRTC,
    and as `build_cubin`.
    """
    architecture = architecture_for(capability)
    try:
        return build_cubin_for((folder / CUDA_SOURCE).read_text(), plan, dtypes, architecture, major)
    except BuildError as error:
        if error.code != "RX0530":
            raise
        others = ", ".join(plan.architectures) or "CPUs"
        message = (
            f"the plan has kernels for {others}, not for {architecture}, and NVRTC, which compiles them, was not found"
        )
        help = f"{error.help}; or compile the plan with --target cuda --arch {architecture}"
        raise BuildError("RX0534", message, help) from error


def architecture_for(capability: Capability) -> str:
    """The architecture to compile for. It is the GPU's own, unless NVRTC only knows an older one that the GPU runs."""
    return newest_compatible(nvrtc.known_architectures(), capability) or "sm_{}{}".format(*capability)


def newest_compatible(architectures: tuple[str, ...], capability: Capability) -> str | None:
    """The newest architecture whose cubins a GPU runs: of the same major version, and not newer than the GPU."""
    matches = filter(None, (re.fullmatch(r"sm_(\d+)(\d)", name) for name in architectures))
    minors = {match[0]: int(match[2]) for match in matches if int(match[1]) == capability[0]}
    return max((name for name in minors if minors[name] <= capability[1]), key=minors.__getitem__, default=None)


@dataclass(frozen=True, slots=True)
class Targets:
    """The processors to compile for: this host's processor if `cpu`, and GPU `architectures` such as sm_80."""

    cpu: bool = True
    architectures: tuple[str, ...] = ()
    dtypes: tuple[str, ...] = ALL_DTYPES
    """The binaries have kernels only for parameters of these dtypes."""
    require_compiler: bool = True
    """If it is False, a missing C++ compiler is no error, and the plan gets no library for the CPU."""


def targets_of(names: Iterable[str], architectures: Iterable[str] | None = None) -> Targets:
    """The targets for names from TARGET_NAMES. `architectures` belong to `cuda`, and default to ARCHITECTURES.

    Raises BuildError: RX0533 if a name is unknown or missing, or if architectures are given without `cuda`; RX0530 if
    there is no NVRTC; RX0531 if no NVRTC knows an architecture.
    """
    targets = dict.fromkeys(filter(None, names))
    requested = tuple(dict.fromkeys(architectures or ()))
    help = f"the targets are {' and '.join(TARGET_NAMES)}"
    for name in targets:
        if name not in TARGET_NAMES:
            raise BuildError("RX0533", f"there is no target {name}", help)
    if not targets:
        raise BuildError("RX0533", "no target was given", help)
    if "cuda" not in targets:
        if requested:
            message = f"{requested[0]} is a GPU architecture, and the target is cpu"
            raise BuildError("RX0533", message, "compile with --target cpu,cuda")
        return Targets()
    compiler = nvrtc.find()
    for architecture in requested:
        nvrtc.find(architecture=architecture)
    default = tuple(a for a in ARCHITECTURES if int(a.removeprefix("sm_")) in compiler.architectures)
    return Targets("cpu" in targets, requested or default)
