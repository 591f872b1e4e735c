"""The processors that a plan is compiled for. `attach` compiles for any other processor that it meets."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from relaxc.build import nvrtc
from relaxc.build.cuda_kernels import ARCHITECTURES
from relaxc.errors import BuildError

KNOWN = ("cpu", "cuda")


@dataclass(frozen=True, slots=True)
class Targets:
    """`cpu`: whether to compile for this machine's processor. `architectures`: the GPU architectures, such as sm_80."""

    cpu: bool = True
    architectures: tuple[str, ...] = ()


def targets_of(names: Iterable[str], architectures: Iterable[str] | None = None) -> Targets:
    """The targets for names from KNOWN. `architectures` belong to `cuda`; the default is ARCHITECTURES.

    Raises BuildError: RX0533 if a name is unknown or missing, or if architectures are given without `cuda`; RX0530 if
    there is no NVRTC; RX0531 if no NVRTC knows an architecture.
    """
    targets, requested = dict.fromkeys(filter(None, names)), tuple(dict.fromkeys(architectures or ()))
    help = f"the targets are {' and '.join(KNOWN)}"
    for name in targets:
        if name not in KNOWN:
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
