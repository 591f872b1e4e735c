"""Finds the C++ compiler and the processor's instruction sets, and runs the compiler.

A plan requires only the instruction sets that compilers use for ordinary loops. Otherwise a hypervisor that hides a
flag such as `pku` would make the plan unusable.
"""

import os
import platform
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from relaxc.errors import BuildError

CPUINFO = Path("/proc/cpuinfo")

_CPUINFO_FLAGS = {
    "SSE3": "pni",
    "SSSE3": "ssse3",
    "SSE4_1": "sse4_1",
    "SSE4_2": "sse4_2",
    "SSE4A": "sse4a",
    "POPCNT": "popcnt",
    "LZCNT": "abm",
    "MOVBE": "movbe",
    "ADX": "adx",
    "BMI": "bmi1",
    "BMI2": "bmi2",
    "FMA": "fma",
    "FMA4": "fma4",
    "XOP": "xop",
    "F16C": "f16c",
    "GFNI": "gfni",
    "AVX": "avx",
    "AVX2": "avx2",
    "AVXVNNI": "avx_vnni",
    "AVX512BF16": "avx512_bf16",
    "AVX512BITALG": "avx512_bitalg",
    "AVX512FP16": "avx512_fp16",
    "AVX512VBMI2": "avx512_vbmi2",
    "AVX512VNNI": "avx512_vnni",
    "AVX512VP2INTERSECT": "avx512_vp2intersect",
    "AVX512VPOPCNTDQ": "avx512_vpopcntdq",
}
"""The flag of /proc/cpuinfo for a macro that the compiler predefines. Other AVX macros become lower case."""


@dataclass(frozen=True, slots=True)
class Cpu:
    """An architecture, such as x86_64, and the instruction sets that the processor has beyond it.

    Manifests and cache keys contain `str(cpu)`.
    """

    architecture: str
    flags: frozenset[str]

    def __str__(self) -> str:
        return " ".join([self.architecture, *sorted(self.flags)])


def parse_cpu(text: str) -> Cpu:
    """The inverse of `str(cpu)`."""
    architecture, *flags = text.split() or [""]
    return Cpu(architecture, frozenset(flags))


def cpu_from_macros(macros: frozenset[str], architecture: str) -> Cpu:
    """The processor that `-march=native` stands for, given the macros that the compiler predefines with it."""
    if architecture != "x86_64":
        return Cpu(architecture, cpu_from_system().flags)
    names = {m.strip("_") for m in macros}
    # An AVX extension newer than the table keeps its macro's name. No other host reports that name, so the plan's
    # library is not used there.
    used = [n for n in names if n in _CPUINFO_FLAGS or n.startswith("AVX")]
    return Cpu(architecture, frozenset(_CPUINFO_FLAGS.get(n, n.lower()) for n in used))


@cache
def cpu_from_system() -> Cpu:
    """The processor as the system describes it. It has no flags if there is no /proc/cpuinfo."""
    return Cpu(platform.machine(), cpuinfo_flags(CPUINFO))


def cpuinfo_flags(path: Path) -> frozenset[str]:
    """The flags that all cores have, since a thread may run on any core."""
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return frozenset()
    cores = [frozenset(line.split()) for line in re.findall(r"^(?:flags|Features)\s*:(.*)$", text, re.MULTILINE)]
    return frozenset.intersection(*cores) if cores else frozenset()


def missing_instructions(required: Cpu, cpu: Cpu) -> tuple[str, ...]:
    """The flags of `required` that `cpu` lacks, or the architecture alone if it differs."""
    if required.architecture != cpu.architecture:
        return (required.architecture,)
    return tuple(sorted(required.flags - cpu.flags))


CANDIDATES = ("g++", "c++", "clang++")
INSTALL = "install one (on Debian: apt-get install g++), or name one in CXX"
PRINT_MACROS = ("-march=native", "-x", "c++", "-dM", "-E", os.devnull)
"""Arguments with which a compiler prints its predefined macros, in about 20 ms."""


@dataclass(frozen=True, slots=True)
class Compiler:
    """A C++ compiler that works. `cpu` is the processor that it compiles for with `-march=native`."""

    command: tuple[str, ...]
    version: str
    cpu: Cpu

    @property
    def is_gcc(self) -> bool:
        return self.version.startswith("gcc")

    @property
    def extra_kernel_flags(self) -> tuple[str, ...]:
        """The flags that this compiler needs beside KERNEL_FLAGS. They change the speed, but no result."""
        # g++ 12 would merge the loops of two messages, or duplicate the code after a condition, and then not vectorize
        # the loop. clang doesn't know these flags.
        return ("-fno-loop-unroll-and-jam", "-fno-thread-jumps", "-fno-tree-pre") if self.is_gcc else ()


def find() -> Compiler:
    """The compiler in the variable CXX, or else the first of g++, c++ and clang++ that works.

    Raises BuildError RX0501 if none works, or if CXX is set to something else than a C++ compiler.
    """
    return _find(os.environ.get("CXX", "").strip(), os.environ.get("PATH", os.defpath))


@cache
def _find(cxx: str, path: str) -> Compiler:
    if cxx:
        if compiler := _identify(tuple(shlex.split(cxx))):
            return compiler
        raise BuildError(
            "RX0501", f"CXX is {cxx!r}, which is not a working C++ compiler", "set CXX to g++ or clang++, or unset it"
        )
    for name in CANDIDATES:
        if (executable := shutil.which(name, path=path)) and (compiler := _identify((executable,))):
            return compiler
    raise BuildError("RX0501", "no C++ compiler was found: neither CXX nor g++, c++ or clang++", INSTALL)


def _identify(command: tuple[str, ...]) -> Compiler | None:
    """The compiler that `command` runs, or None if it is not a working C++ compiler."""
    try:
        output = subprocess.run(
            [*command, *PRINT_MACROS], capture_output=True, text=True, timeout=60, check=True
        ).stdout
    except OSError, subprocess.SubprocessError:
        return None
    macros = dict(line.split(" ", 2)[1:3] for line in output.splitlines() if line.count(" ") >= 2)
    if "__cplusplus" not in macros:
        return None
    family = "clang" if "__clang__" in macros else "gcc"
    cpu = cpu_from_macros(frozenset(k for k, v in macros.items() if v == "1"), _architecture(macros))
    version = macros.get("__VERSION__", "").strip('"')
    return Compiler(command, f"{family} {version}", cpu)


def _architecture(macros: dict[str, str]) -> str:
    """The architecture that the compiler compiles for, named as by `uname -m`."""
    for name in ("x86_64", "aarch64"):
        if f"__{name}__" in macros:
            return name
    return cpu_from_system().architecture


def this_cpu() -> Cpu:
    """This host's processor: the flags of /proc/cpuinfo, and the flags that the compiler detects if there is one."""
    cpu = cpu_from_system()
    try:
        detected = find().cpu
    except BuildError:
        return cpu
    return Cpu(cpu.architecture, cpu.flags | detected.flags) if detected.architecture == cpu.architecture else cpu


def missing_flags(required: str) -> tuple[str, ...]:
    """The flags of `required`, a manifest's `cpu`, that this host lacks. If there are none, it can run the plan."""
    cpu = parse_cpu(required)
    # Asking the compiler starts a process, so it is asked only if /proc/cpuinfo lacks some of the flags.
    return missing_instructions(cpu, this_cpu()) if missing_instructions(cpu, cpu_from_system()) else ()


def max_jobs() -> int | None:
    """Return the limit on parallel compiler processes, or None. As in torch.utils.cpp_extension, MAX_JOBS sets it."""
    limit = os.environ.get("MAX_JOBS", "")
    return max(int(limit), 1) if limit.isdigit() else None


@cache
def _job_slots(limit: int | None) -> AbstractContextManager[object]:
    """Return the semaphore that all builds of this process share."""
    return nullcontext() if limit is None else threading.Semaphore(limit)


def compile_file(compiler: Compiler, arguments: list[str], folder: Path, log: Path) -> None:
    """Run the compiler in `folder`. If it fails, its output is written to `log`.

    Raises BuildError: RX0503 with the first error and the path of the log, RX0501 if the compiler can't be run.
    """
    command = [*compiler.command, *arguments]
    try:
        with _job_slots(max_jobs()):
            result = subprocess.run(
                command,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
            )
    except OSError as error:
        raise BuildError("RX0501", f"{compiler.command[0]} can't be run: {error.strerror}", INSTALL) from error
    status = result.returncode
    output = result.stdout + result.stderr
    if status == 0:
        return
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text(f"{shlex.join(command)}\n\n{output}")
    message = f"{compiler.version} failed: {first_error(output, status)}"
    raise BuildError("RX0503", message, _advice(output, status, log))


def first_error(output: str, status: int) -> str:
    """The first line of a failed compiler's output that names an error."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    errors = [line for line in lines if "error:" in line or "undefined reference" in line or line.startswith("error")]
    return (errors or lines or [f"it ended with status {status} and without output"])[0]


def _advice(output: str, status: int, log: Path) -> str:
    if "No space left" in output:
        return f"free some disk space, or set RELAXC_CACHE and TMPDIR to a disk that has some; the log is {log}"
    if status < 0 or "Killed" in output:
        return f"the compiler was killed, most often by a lack of memory: try again with MAX_JOBS=1; the log is {log}"
    return f"the log is {log}"


KERNEL_FLAGS = (
    "-std=c++17",
    "-O3",
    "-march=native",
    "-fopenmp-simd",  # enables `#pragma omp simd` without the OpenMP runtime
    "-ffp-contract=off",  # a fused multiply-add rounds once, where the interpreter rounds twice
    "-fno-math-errno",
    "-fno-trapping-math",
    "-fPIC",
    "-shared",
)
"""Flags for generated kernels. They are part of every cache key, since the bits of the results depend on them."""
OPTIMIZE = "RELAXC_OPTIMIZE"
"""If this variable is 0, kernels are compiled without optimization. They compute the same bits, but slowly."""


def kernel_flags() -> tuple[str, ...]:
    """Return KERNEL_FLAGS, with -O0 in place of -O3 if the variable OPTIMIZE is 0."""
    if os.environ.get(OPTIMIZE) == "0":
        return tuple("-O0" if flag == "-O3" else flag for flag in KERNEL_FLAGS)
    return KERNEL_FLAGS
