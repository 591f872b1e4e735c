"""Compiles generated C++ kernels into a shared library, which is cached."""

from __future__ import annotations

from pathlib import Path

from relaxc import resources
from relaxc.build import cache
from relaxc.build.compiler import KERNEL_FLAGS, compile_file, find
from relaxc.build.progress import Report, on_stderr

KIND = "kernels"
SOURCE = "kernels.cpp"
LIBRARY = "kernels.so"


def build_kernels(source: str, report: Report | None = None) -> Path:
    """Compile generated kernels for this machine's processor, in less than a second. The result is cached.

    `source` may include headers of relaxrt/ only. Returns the path of the library in the cache. Raises BuildError:
    RX0501 if there is no compiler, RX0503 if it fails, RX0504 and RX0505 from the cache.
    """
    compiler, runtime = find(), resources.folder("runtime")
    flags = [*KERNEL_FLAGS, *compiler.extra_kernel_flags]
    key = cache.key_of([source, *headers(runtime), *flags, compiler.version, str(compiler.cpu)])

    def build(folder: Path) -> None:
        (folder / SOURCE).write_text(source)
        arguments = [*flags, f"-I{runtime}", SOURCE, "-o", LIBRARY]
        compile_file(compiler, arguments, folder, cache.log_path(folder, key))

    return cache.get_or_build(KIND, key, build, what="these kernels", report=report or on_stderr) / LIBRARY


def headers(runtime: Path) -> list[bytes]:
    """Names and contents of the headers in relaxrt/, which generated kernels may include."""
    paths = sorted((runtime / "relaxrt").rglob("*.h"))
    return [part for path in paths for part in (path.relative_to(runtime).as_posix().encode(), path.read_bytes())]
