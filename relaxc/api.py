"""The functions with which a training script starts: `compile` a spec, or `load` a compiled plan."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

    from relaxc.compiler.spec.spec import Cluster
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile
    from relaxc.runtime.plan import Plan

# `compile` imports the compiler itself, so that `load` works where lark and jinja2 are not installed.


def compile(
    spec: str | Path, *, model: nn.Module | None = None, sample: Any = None, settings: Mapping[str, Any] | None = None,
    network: str | None = None, workers: int | None = None, shards: int = 1, target: str | None = None,
) -> Plan:  # fmt: skip
    """Compile a spec into a plan.

    With a `sample`, the model is run and timed, and left unchanged. If `network` and `workers` are known too, the sizes
    of the buckets are optimized for them. Measured times differ between processes, and so do the plans: compile once
    with a sample, and `load` this plan on all workers.

    Args:
        spec: The name of a spec of the library such as "bytegrad", the path of a file, the text of a spec (a string
            with a space or a line end), or the folder of a plan. A plan is loaded as it is, unless `settings`,
            `sample`, `network`, `workers` or `target` is given: then its spec is compiled again.
        model: The model to compile for. The plan then has kernels for this model's dtypes, and fits no other model.
        sample: An input of the model: a tensor, a tuple of positional arguments, or a mapping of named arguments.
        settings: Values that replace the defaults of the spec's params, by name.
        network: The bandwidth and the latency, such as "1Gbps, 200us". Default: the spec's `cluster`.
        workers: The number of workers to optimize for. Default: the number in the spec's `cluster`.
        shards: The number of ranks that share one replica, if you will call `fully_shard` on the model later.
        target: The devices to compile kernels for: "cpu", "cuda" or "cpu,cuda". Default: "cpu". `attach` compiles any
            missing kernels, and knows the GPU and its driver then.

    Returns:
        The plan. Call `plan.attach(model, optimizer)` to train with it.

    Raises:
        SpecError: The spec has mistakes.
        RelaxError: (RX0112) There is no spec of this name.
        ModelError: (RX04) The model, the sample or the network doesn't fit.
        BuildError: (RX05) There is no working compiler.
        OSError: A file can't be read.

    Example:
        >>> plan = relaxc.compile("relax gradients { compress = 8bit }")
        >>> relaxed = plan.attach(model, optimizer)
    """
    from relaxc.build.plan_directory import is_plan
    from relaxc.build.torch_flags import import_torch

    if is_plan(spec) and not settings and all(option is None for option in (sample, network, workers, target)):
        return load(spec)
    import_torch()
    from relaxc import pipeline, plan_builder
    from relaxc.build.targets import targets_of
    from relaxc.planner.profile.profile import with_shards
    from relaxc.runtime.model.parameters import read_parameters
    from relaxc.runtime.plan import open_plan

    source = pipeline.read_spec(spec)
    texts = {name: str(value) for name, value in (settings or {}).items()}
    read = None if model is None else read_parameters(model)
    targets = targets_of(target.replace(" ", "").split(",")) if target is not None else None
    parameters = None if read is None else read.parameters
    profile = None if sample is None else with_shards(_measure(model, sample), shards)
    name = Path(source.name).name
    if profile is not None:
        from relaxc.build.progress import on_stderr
        from relaxc.planner.search.choose import resolved

        cluster_of = partial(_cluster, profile=profile, network=network, workers=workers)
        source = resolved(source, texts, name, profile, cluster_of, on_stderr)
    checked = pipeline.to_spec(source, texts)
    cluster = _cluster(checked.cluster, profile, network, workers)
    return open_plan(
        plan_builder.build(checked, texts, name, parameters, profile=profile, cluster=cluster, targets=targets)
    )


def load(folder: str | Path) -> Plan:
    """Load a compiled plan. This works without the compiler's dependencies.

    Args:
        folder: The folder that `relaxc compile -o FOLDER` wrote.

    Returns:
        The plan. Call `plan.attach(model, optimizer)` to train with it.

    Raises:
        BuildError: (RX05) There is no plan, the plan is damaged, or another version of relaxc wrote it.

    Example:
        >>> relaxed = relaxc.load("plan").attach(model, optimizer)
    """
    from relaxc.build.torch_flags import import_torch

    import_torch()
    from relaxc.runtime.plan import load as load_plan

    return load_plan(folder)


def _cluster(
    declared: Cluster | None, profile: Profile | None, network: str | None, workers: int | None
) -> tuple[Network, int] | None:
    """The network and the number of workers to optimize the plan for. None if one of them is unknown.

    `declared` is the `cluster` of the spec. Raises ModelError (RX044x, RX0456).
    """
    from relaxc.errors import ModelError
    from relaxc.planner.cost.network_file import require_workers
    from relaxc.planner.cost.network_text import network_of, parse_network

    if profile is None and (network is not None or workers is not None):
        raise ModelError("RX0456", "there is a network or a number of workers, but no sample of the model",
                         "give model and sample too")  # fmt: skip
    if profile is None or (network is None and declared is None):
        return None
    link = network_of(declared) if network is None and declared is not None else parse_network(network or "")
    count = link.workers if workers is None else workers
    if count is None:
        return None
    require_workers(link, count)
    return link, count


def _measure(model: nn.Module | None, sample: Any) -> Profile:
    """Run and time the model, and print a summary on standard error."""
    from relaxc.build.progress import on_stderr
    from relaxc.errors import ModelError
    from relaxc.planner.profile.profile import describe as describe_profile
    from relaxc.planner.profile.tracer import trace
    from relaxc.runtime.model.sharded_parameter import uses_fsdp

    if model is None:
        raise ModelError("RX0421", "there is a sample, but no model to call with it", "give the model too")
    if uses_fsdp(model):
        raise ModelError(
            "RX0422", "the model is sharded, so its times depend on several processes",
            "compile before fully_shard, with shards=n",
        )  # fmt: skip
    profile = trace(model, sample)
    for line in describe_profile(profile):
        on_stderr(line)
    return profile
