"""`relaxc compile`. It runs in a loop of editing and trying, so it imports torch only for a model."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from relaxc import pipeline, plan_builder
from relaxc.cli import spec_commands
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from relaxc.build.targets import Targets
    from relaxc.compiler.spec.spec import Cluster
    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile
    from relaxc.protocol.parameters import Parameter


class CompileOptions(NamedTuple):
    """The options of the command, which relaxc/cli/commands.py describes."""

    output: Path | None
    model: str | None
    sample: str | None
    network: str | None
    workers: int | None
    shards: int
    cores: int | None
    carry_runtime: bool
    target: str | None
    arch: str | None
    verbose: bool


def compile(spec: str, settings: dict[str, str], **given: Any) -> int:
    """Compile a spec into the folder of a plan. Return the exit status.

    Raises UsageError, SpecError, ModelError (RX04) and BuildError (RX05).
    """
    options = CompileOptions(**given)
    _check_early(options)
    source = spec_commands.read_spec(spec)
    name = spec_commands.name_of(source)
    parameters: Sequence[Parameter] | None
    profile: Profile | None = None
    if options.model is None or options.sample is None:
        program = spec_commands.check_spec(source, settings)
        parameters = _read_model(options)
    else:
        parameters, profile = _measure_model(options.model, options.sample, options.shards)
        source = _choose(options, source, settings, name, profile)
        program = spec_commands.check_spec(source, settings)
    cluster = _cluster(options, program.spec.cluster)
    counts = [] if cluster is None else [cluster[1]]
    spec_commands.show(pipeline.with_worker_counts(program, counts).warnings)
    targets = _targets(options)
    built = plan_builder.build(
        program.spec, settings, name, parameters, profile=profile, cluster=cluster, targets=targets
    )  # fmt: skip
    folder = options.output or Path("build") / name
    plan_builder.deliver(built, folder, options.carry_runtime)
    _print(f"{folder}: compiled {source.name}")
    for statement in _idle_statements(built, parameters or ()):
        sys.stderr.write(f"warning: `{statement}` governs no parameter of the model\n")
    if profile is not None:
        from relaxc.planner.profile.profile import describe as describe_profile

        for line in describe_profile(profile):
            _print(line)
    if profile is not None and cluster is not None:
        _print(_prediction(built, profile, *cluster, options.cores))
    if options.verbose and targets is not None:
        for line in _registers(built, targets):
            _print(line)
    return spec_commands.OK


def _check_early(options: CompileOptions) -> None:
    """Check the network and the number of workers before a model is measured, which takes longer.

    Raises UsageError, ModelError (RX044x).
    """
    from relaxc.planner.cost.network_file import require_workers
    from relaxc.planner.cost.network_text import parse_network

    if options.shards > 1 and options.sample is None:
        raise UsageError("--shards optimizes a plan for a model: give --model and --sample too")
    if options.sample is not None and options.model is None:
        raise UsageError("--sample is the input of --model: give that too")
    if options.sample is None and (options.network is not None or options.workers is not None):
        raise UsageError("--network and --workers optimize a plan for a model: give --model and --sample too")
    if options.network is not None and options.workers is not None:
        require_workers(parse_network(options.network), options.workers)


def _read_model(options: CompileOptions) -> Sequence[Parameter] | None:
    """The parameters of --model, if it is given. Raises UsageError, ModelError (RX04)."""
    if options.model is None:
        return None
    from relaxc.cli.model_option import load_model
    from relaxc.runtime.model.parameters import read_parameters

    return read_parameters(load_model(options.model)).parameters


def _measure_model(factory: str, sample: str, shards: int) -> tuple[Sequence[Parameter], Profile]:
    """The parameters of --model, and its times on --sample. Raises UsageError, ModelError (RX04)."""
    from relaxc.cli.model_option import load_model
    from relaxc.planner.profile.profile import with_shards
    from relaxc.planner.profile.sample import parse_sample
    from relaxc.planner.profile.tracer import trace
    from relaxc.runtime.model.parameters import read_parameters

    model = load_model(factory)
    return read_parameters(model).parameters, with_shards(trace(model, parse_sample(sample)), shards)


def _choose(options: CompileOptions, source: Source, settings: dict[str, str], name: str, profile: Profile) -> Source:
    """The spec with a codec and a route in place of each `auto`. Raises SpecError."""
    from relaxc.planner.search.choose import resolved

    return resolved(source, settings, name, profile, partial(_cluster, options), _print, options.cores)


def _cluster(options: CompileOptions, declared: Cluster | None) -> tuple[Network, int] | None:
    """The network and the number of workers to optimize the plan for. None if neither is given.

    `declared` is the `cluster` of the spec. Raises UsageError, ModelError (RX044x).
    """
    given = options.network is not None or options.workers is not None
    if options.sample is None or not (given or (declared is not None and declared.workers is not None)):
        return None
    from relaxc.cli.predict import network_of, workers_of

    network = network_of(options.network, declared)
    return network, workers_of(options.workers, network)


def _prediction(built: Path, profile: Profile, network: Network, workers: int, cores: int | None) -> str:
    """Describe the predicted iteration of the plan that was written."""
    from relaxc.build.plan_directory import MANIFEST
    from relaxc.manifest import decode
    from relaxc.planner.predict.forecast import slowest
    from relaxc.planner.search.choose import cores_of
    from relaxc.units import format_seconds

    timeline = slowest(decode((built / MANIFEST).read_bytes()), profile, network, workers, cores_of(network, cores))
    return f"predicted: {format_seconds(timeline.iteration)} an iteration, {format_seconds(timeline.exposed)} exposed"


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


def _targets(options: CompileOptions) -> Targets | None:
    """The processors in --target and --arch. Raises BuildError (RX053x) for unknown ones."""
    if options.target is None and options.arch is None:
        return None
    from relaxc.build.targets import targets_of

    return targets_of(
        _split("cpu" if options.target is None else options.target),
        None if options.arch is None else _split(options.arch),
    )


def _split(text: str) -> list[str]:
    return text.replace(" ", "").split(",")


def _registers(built: Path, targets: Targets) -> Iterator[str]:
    """A line for each CUDA kernel, with the registers that it takes."""
    from relaxc.build.cuda_kernels import CUDA_SOURCE, LOG, build_cubin, resources_in

    source = built / CUDA_SOURCE
    for architecture in targets.architectures if source.is_file() else ():
        log = build_cubin(source.read_text(), architecture).with_name(LOG).read_text()
        for use in resources_in(log):
            spilled = f", {use.spills} bytes spilled" if use.spills else ""
            yield f"  {architecture} {use.kernel}: {use.registers} registers{spilled}"
