"""Lets a run start with an empty cache, without a build of the runtime within the test's timeout."""

import shlex
from pathlib import Path

from relaxc.build.compiler import find
from relaxc.build.runtime_library import build_runtime

COMPILER = """#!/bin/sh
case "$*" in
    *unit.cpp*) touch {folder}/compiles object.o; until [ -e {folder}/go ]; do sleep 0.1; done ;;
    *{runtime.name}*) cp {runtime} . ;;
    *) exec {compiler} "$@" ;;
esac
"""


def with_empty_cache(folder: Path) -> list[str]:
    """Return the prefix of a command whose compiler copies the runtime, once `folder` has the file `go`.

    Give it only to the workers, or the switch of the emulated hosts is compiled again too.
    """
    compiler = folder / "compiler"
    compiler.write_text(COMPILER.format(folder=folder, runtime=build_runtime(), compiler=shlex.join(find().command)))
    compiler.chmod(0o755)
    return ["env", f"CXX={compiler}", f"RELAXC_CACHE={folder / 'cache'}"]
