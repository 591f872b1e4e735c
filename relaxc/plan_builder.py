"""Builds the plan of a spec: kernels, manifest, and the buckets for a model and a network, in a folder of the cache."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from relaxc import pipeline
from relaxc.build import cache
from relaxc.build.compiler import KERNEL_FLAGS, find
from relaxc.build.cuda_kernels import CUDA_SOURCE, build_cubin, cubin_name
from relaxc.build.fingerprint import fingerprint
from relaxc.build.kernels import LIBRARY, SOURCE, build_kernels
from relaxc.build.plan_directory import MANIFEST, write_plan
from relaxc.build.progress import Report, on_stderr
from relaxc.build.targets import Targets
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.check.cautions import cautions_of
from relaxc.compiler.check.rewrite import with_settings
from relaxc.compiler.ir.program import Program
from relaxc.compiler.ir.verifier import verify
from relaxc.compiler.spec.spec import AUTO_CONNECTIONS, Spec
from relaxc.errors import BuildError, ModelError
from relaxc.manifest import Manifest, encode
from relaxc.protocol.parameters import Parameter
from relaxc.resources import PLAN_SPEC

if TYPE_CHECKING:
    from torch import nn

    from relaxc.compiler.codegen.plan import PlanSources
    from relaxc.compiler.spec.spec import Cluster
    from relaxc.compiler.syntax.diagnostics import Diagnostic
    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile

NETWORK = "network.json"
"""The file of a plan with the network that its buckets are optimized for."""


class Compilation(NamedTuple):
    """A plan in the cache, and the model and the cluster that it was compiled for."""

    folder: Path
    parameters: Sequence[Parameter] | None
    profile: Profile | None
    cluster: tuple[Network, int] | None


def compile_plan(
    source: Source, settings: Mapping[str, str], name: str, *, model: nn.Module | None = None, sample: Any = None,
    network: str | None = None, workers: int | None = None, shards: int = 1, cores: int | None = None,
    targets: Targets | None = None, log: Report = on_stderr, warn: Callable[[Sequence[Diagnostic]], None] | None = None,
) -> Compilation:  # fmt: skip
    """Check a spec, optimize it for a model and a cluster if they are given, and build its plan.

    `relaxc.compile` and the command `relaxc compile` both call this function, and describe its arguments and errors.
    `log` gets a line about each choice for an `auto`, and `warn` gets the warnings about the spec.
    """
    if sample is None and (network is not None or workers is not None or shards > 1):
        raise ModelError(
            "RX0456", "there is a network, a number of workers or a number of shards, but no sample of the model",
            "give a model and a sample too",
        )  # fmt: skip
    parameters = profile = cluster = None
    if model is not None:
        from relaxc.runtime.model.parameters import read_parameters

        parameters = read_parameters(model).parameters
    if sample is not None:
        from relaxc.planner.search.choose import cluster_of, resolved

        cluster = _cluster(cluster_of(source, settings), network, workers)  # before the slow measurement
        profile = _measure(model, sample, shards)
        if cluster is not None:
            source = resolved(source, settings, name, profile, *cluster, log, cores)
    checked = pipeline.to_checked(pipeline.to_spec(source, settings))
    if counts := pipeline.counts_of(checked.spec) if cluster is None else [cluster[1]]:
        checked = pipeline.with_worker_counts(checked, counts)
    if warn is not None:
        warn(checked.warnings)
    folder = build(checked, settings, name, parameters, profile=profile, cluster=cluster, targets=targets)
    return Compilation(folder, parameters, profile, cluster)


def _cluster(declared: Cluster | None, text: str | None, workers: int | None) -> tuple[Network, int] | None:
    """The network and the number of workers to optimize for. None if nothing asks for an optimized plan.

    `declared` is the `cluster` of the spec, and `text` describes a network. Raises ModelError (RX044x, RX0456).
    """
    from relaxc.planner.cost.network_file import require_workers
    from relaxc.planner.cost.network_text import network_of, parse_network

    if text is not None:
        network = parse_network(text)
    elif workers is None and (declared is None or declared.workers is None):
        return None
    elif declared is not None:
        network = network_of(declared)
    else:
        remedy = 'give a network such as "1Gbps, 200us", or a cluster { } in the spec'
        raise ModelError("RX0456", "there is a number of workers, but no network", remedy)
    count = network.workers if workers is None else workers
    if count is None:
        raise ModelError("RX0456", "there is a network, but no number of workers", "give the number of workers too")
    require_workers(network, count)
    return network, count


def _measure(model: nn.Module | None, sample: Any, shards: int) -> Profile:
    """Trace and time the model. Raises ModelError (RX042x)."""
    from relaxc.planner.profile.measure import profile_model
    from relaxc.planner.profile.profile import with_shards
    from relaxc.runtime.model.sharded_parameter import uses_fsdp

    if model is None:
        raise ModelError("RX0421", "there is a sample, but no model to call with it", "give the model too")
    if uses_fsdp(model):
        raise ModelError(
            "RX0422", "the model is sharded, so its times depend on several processes",
            "compile before fully_shard, with shards=n",
        )  # fmt: skip
    return with_shards(profile_model(model, sample), shards)


def build(
    checked: CheckedProgram,
    settings: Mapping[str, str],
    name: str,
    parameters: Sequence[Parameter] | None,
    report: Report | None = None,
    profile: Profile | None = None,
    cluster: tuple[Network, int] | None = None,
    targets: Targets | None = None,
) -> Path:
    """The folder of the plan in the cache, which is built if it is not there.

    `parameters` are a model's parameters, if the plan is for one model. `profile` has the model's measured times. With
    a profile and a `cluster`, a network and a number of workers, the plan's buckets are optimized for them. `targets`
    are the processors that kernels are compiled for (default: this one). `report` gets a line about each file that is
    built.

    Raises SpecError, ModelError (RX0401) if no statement governs one of the parameters, and BuildError (RX05) if there
    is no working compiler.
    """
    spec, compiled_for = checked.spec, targets or Targets()

    def write(folder: Path) -> None:
        text = with_settings(spec.source, settings)
        _write_plan(checked, text, name, parameters, report, compiled_for, folder, profile, cluster)

    identity = _identity(checked.program, spec, settings, name, parameters, profile, cluster)
    key = cache.key_of([*identity, repr(compiled_for)])
    return cache.get_or_build("plans", key, write, what=f"the plan {name}", report=report or on_stderr)


def _identity(
    program: Program, spec: Spec, settings: Mapping[str, str], name: str, parameters: Sequence[Parameter] | None,
    profile: Profile | None, cluster: tuple[Network, int] | None,
) -> Iterator[str]:  # fmt: skip
    """All that a plan depends on. The program is part of it, because algorithms and edges come from other files."""
    yield from (fingerprint(), spec.source.text, name, repr(parameters), repr(program), repr(profile), repr(cluster))
    yield from (f"{k}={v}" for k, v in sorted(settings.items()))
    yield from cautions_of(spec)
    try:
        compiler = find()
    except BuildError as error:
        yield error.message  # a plan without kernels needs no compiler
    else:
        yield from (compiler.version, str(compiler.cpu), *KERNEL_FLAGS)


def _write_plan(
    checked: CheckedProgram, text: str, name: str, parameters: Sequence[Parameter] | None, report: Report | None,
    targets: Targets, folder: Path, profile: Profile | None, cluster: tuple[Network, int] | None,
) -> None:  # fmt: skip
    # These imports take longer than finding a plan in the cache.
    from relaxc.compiler.codegen.plan import emit
    from relaxc.schedule.plan_schedule import govern

    program = verify(checked.program)
    connections = _connections(checked.spec, None if cluster is None else cluster[0])
    sources = emit(program, pipeline.to_paths(program), checked.facts, name, parameters, connections)
    if parameters is not None:
        govern(sources.manifest, parameters)  # or attach would refuse the plan
    if profile is not None:
        from relaxc.planner.profile import profile as profile_file

        (folder / profile_file.PROFILE).write_bytes(profile_file.encode(profile))
        traced = msgspec.structs.replace(sources.manifest, trace=profile_file.trace_of(profile))
        sources = replace(sources, manifest=traced)
    if profile is not None and cluster is not None:
        from relaxc.planner.cost.network_file import encode_network
        from relaxc.planner.search.bucket_fit import fitted

        sources = replace(sources, manifest=fitted(sources.manifest, profile, *cluster).manifest)
        (folder / NETWORK).write_bytes(encode_network(cluster[0]))
    manifest = _compile(sources, targets, report, folder) if sources.kernels else sources.manifest
    link = checked.spec.cluster if cluster is None else cluster[0].with_connections(connections)
    bandwidth = None if link is None else link.bandwidth
    manifest = msgspec.structs.replace(manifest, cautions=cautions_of(checked.spec), bandwidth=bandwidth)
    (folder / MANIFEST).write_bytes(encode(manifest))
    (folder / PLAN_SPEC).write_text(text)
    (folder / "program.relax").write_text(sources.program)


def _connections(spec: Spec, network: Network | None) -> int:
    """The TCP connections between two workers. Raises ModelError (RX0443) if `auto` needs a network that is missing."""
    if spec.connections != AUTO_CONNECTIONS:
        return spec.connections
    if network is None or not network.connections:
        raise ModelError(
            "RX0443", "`connections = auto` needs a network whose losses are known",
            "compile with --model, --sample, --workers and --network FILE, where FILE is from `relaxc probe`, "
            "or write a number",
        )  # fmt: skip
    return network.best_connections()


def _compile(sources: PlanSources, targets: Targets, report: Report | None, folder: Path) -> Manifest:
    """Write the kernels' sources and binaries into `folder`.

    Every plan has both the C++ and the CUDA source, so that `attach` can compile kernels for another processor.
    """
    (folder / SOURCE).write_text(sources.kernels)
    (folder / CUDA_SOURCE).write_text(sources.cuda)
    if targets.cpu:
        shutil.copy(build_kernels(sources.kernels, report), folder / LIBRARY)
    for architecture in targets.architectures:
        shutil.copy(build_cubin(sources.cuda, architecture, report), folder / cubin_name(architecture))
    cpu = str(find().cpu) if targets.cpu else ""
    return msgspec.structs.replace(sources.manifest, cpu=cpu, architectures=targets.architectures)


def deliver(built: Path, folder: Path, carry_runtime: bool = False) -> None:
    """Copy the plan `built`, a folder in the cache, to `folder`.

    With `carry_runtime` the plan contains the compiled runtime, for hosts without a compiler. Raises BuildError (RX05)
    if the folder can't be written.
    """
    files: dict[str, bytes | Path] = {path.name: path for path in built.iterdir() if path.name != cache.LISTING}
    if carry_runtime:
        from relaxc.build.runtime_library import build_runtime, carried_name, runtime_identity

        files[carried_name(runtime_identity())] = build_runtime()
    write_plan(folder, files)
