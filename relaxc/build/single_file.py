"""Compiles and caches a program or a library that consists of one C++ file and doesn't use torch."""

from pathlib import Path

from relaxc.build import cache
from relaxc.build.compiler import compile_file, find

FLAGS = ("-std=c++17", "-O2")


def build_single_file(source: Path, *flags: str, what: str) -> Path:
    """Compile `source` with the additional `flags`, unless the cache has the result, and return the result's path.

    `what` describes the result in progress lines. Raises BuildError if there is no compiler, or if it fails.
    """
    compiler = find()
    key = cache.key_of([source.read_bytes(), compiler.version, *FLAGS, *flags])

    def build(folder: Path) -> None:
        compile_file(compiler, [*FLAGS, *flags, str(source), "-o", source.stem], folder, cache.log_path(folder, key))

    return cache.get_or_build(source.stem, key, build, what=what, report=cache.on_stderr) / source.stem
