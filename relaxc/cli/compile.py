"""`relaxc compile`. It runs in a loop of editing and trying, so it imports torch only for a model."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from relaxc import plan_builder
from relaxc.cli import spec_commands
from relaxc.cli.predict import load_model

if TYPE_CHECKING:
    from relaxc.build.kernels import Targets
    from relaxc.protocol.parameters import Parameter


def compile(
    spec: str, settings: dict[str, str], *, output: Path | None, model: str | None, sample: str | None,
    carry_runtime: bool, target: str | None, arch: str | None, verbose: bool,
) -> int:  # fmt: skip
    """Compile a spec into the folder of a plan. Return the exit status.

    Raises UsageError, SpecError, ModelError (RX04) and BuildError (RX05).
    """
    source, targets = spec_commands.read_spec(spec), _targets(target, arch)
    name = spec_commands.name_of(source)
    built, parameters, profile = plan_builder.compile_plan(
        source, settings, name, model=None if model is None else load_model(model), sample=_sample(sample),
        targets=targets, warn=spec_commands.show,
    )  # fmt: skip
    folder = output or Path("build") / name
    plan_builder.deliver(built, folder, carry_runtime)
    _print(f"{folder}: compiled {source.name}")
    for statement in _idle_statements(built, parameters or ()):
        sys.stderr.write(f"warning: `{statement}` governs no parameter of the model\n")
    if profile is not None:
        from relaxc.planner.profile.profile import describe as describe_profile

        for line in describe_profile(profile):
            _print(line)
    if verbose and targets is not None:
        for line in _registers(built, targets):
            _print(line)
    return spec_commands.OK


def _sample(option: str | None) -> Any:
    """The input in --sample, if it is given. Raises ModelError (RX042x)."""
    if option is None:
        return None
    from relaxc.planner.profile.measure import parse_sample

    return parse_sample(option)


def _idle_statements(built: Path, parameters: Sequence[Parameter]) -> list[str]:
    """The statements whose selector matches no parameter of the model."""
    if not parameters:
        return []
    from relaxc.build.plan_directory import MANIFEST
    from relaxc.manifest import decode
    from relaxc.schedule.plan_schedule import govern, unused_bodies

    manifest = decode((built / MANIFEST).read_bytes())
    return [body.statement for body in unused_bodies(manifest, govern(manifest, parameters))]


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")


def _targets(target: str | None, arch: str | None) -> Targets | None:
    """The processors in --target and --arch. Raises BuildError (RX053x) for unknown ones."""
    if target is None and arch is None:
        return None
    from relaxc.build.kernels import targets_of

    return targets_of(_split("cpu" if target is None else target), None if arch is None else _split(arch))


def _split(text: str) -> list[str]:
    return text.replace(" ", "").split(",")


def _registers(built: Path, targets: Targets) -> Iterator[str]:
    """A line for each CUDA kernel, with the registers that it takes."""
    from relaxc.build.kernels import CUDA_SOURCE, LOG, build_cubin, resources_in

    source = built / CUDA_SOURCE
    for architecture in targets.architectures if source.is_file() else ():
        log = build_cubin(source.read_text(), architecture).with_name(LOG).read_text()
        for use in resources_in(log):
            spilled = f", {use.spills} bytes spilled" if use.spills else ""
            yield f"  {architecture} {use.kernel}: {use.registers} registers{spilled}"
