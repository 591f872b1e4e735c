"""Parses `--model`, `--network` and related options, for the commands that trace a model or predict a step time."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from math import inf

lazy from rich.console import Console
lazy from torch import nn

from relaxc.base.user_code import describe, import_object
from relaxc.errors import BuildError, ModelError, UsageError
lazy from relaxc.model.buffers import bytes_of
lazy from relaxc.model.parameters import read_parameters
lazy from relaxc.model.profile import Profile, estimated_profile, with_shards
lazy from relaxc.model.trace.sample import parse_sample, trace_in_training_mode
lazy from relaxc.plan.manifest import ModelTrace
lazy from relaxc.plan.parameters import Parameter
lazy from relaxc.predict.network import Network

WIDE = 160
"""The width of the output, in columns, if it goes to a file or a pipe."""


def load_model(option: str) -> nn.Module:
    """Load the model of `--model`. `option` is MODULE:NAME of a model, or of a function that returns one.

    Raises:
        UsageError: `option` has another form.
        BuildError: (RX0502) torch is not installed.
        ModelError: (RX0420) The user's code fails, or returns no model.
    """
    module_name, colon, name = option.partition(":")
    if not colon or not module_name or not name:
        raise UsageError(f"--model takes package.module:factory, but got {option!r}")
    try:
        module_class = nn.Module  # `nn` is a lazy import, so a missing torch fails here.
    except ImportError as error:
        raise BuildError("RX0502", "torch is not installed", "pip install torch, or compile without --model") from error
    try:
        found = import_object(option)
        is_factory = callable(found) and not isinstance(found, module_class)  # a model can be called, too
        model = found() if is_factory else found
    except (Exception, SystemExit) as error:
        help = "check that it can be imported and called without arguments"
        raise ModelError("RX0420", f"{option} failed: {describe(error)}", help) from error
    if not isinstance(model, module_class):
        message = f"{option} gives an object of type {type(model).__name__}, not a torch.nn.Module"
        raise ModelError("RX0420", message, "return the model")
    return model


def read_model(module: nn.Module, sample: str | None) -> tuple[Sequence[Parameter], ModelTrace]:
    """Return the parameters of a model, and its trace on `--sample`. Raises UsageError, ModelError (RX04)."""
    if sample is None:
        trace = ModelTrace(failure="there is no --sample")
    else:
        trace = trace_in_training_mode(module, parse_sample(sample), exports=True)
    return read_parameters(module, needs_data=False, trace=trace).parameters, trace


def check_computation(computation: float | None) -> float:
    """Return the seconds of `--computation`. Raises UsageError if they are missing or invalid."""
    if computation is None:
        raise UsageError(
            "a prediction for --model needs the time of a step: give it with --computation SECONDS, or measure your "
            "script with `relaxc predict -- COMMAND`"
        )
    if not 0 < computation < inf:
        raise UsageError("--computation takes seconds above 0")
    return computation


def profile_of(model: str, sample: str | None, seconds: float, shards: int) -> Profile:
    """Return the profile of `--model` if a step takes `seconds` on one GPU. Raises UsageError, ModelError (RX04)."""
    module = load_model(model)  # It comes first, since its error says how to install torch.
    parameters, trace = read_model(module, sample)
    profile = with_shards(estimated_profile(parameters, seconds, "cuda", trace), shards)
    return profile if shards > 1 else replace(profile, buffer_bytes=bytes_of(module.buffers()))


def count_replicas(workers: int, shards: int) -> int:
    """Return how many replicas `--workers` processes hold. Raises ModelError (RX0442) if a replica is incomplete."""
    if workers % shards:
        problem = f"{workers} workers don't fill replicas of {shards} shards"
        help = "--workers counts the processes on all hosts, so give a multiple of --shards"
        raise ModelError("RX0442", problem, help)
    return workers // shards


def replicas_on(network: Network, workers: int, shards: int = 1) -> tuple[int, Network]:
    """Return the number of replicas on `--workers` processes, and the network with `per_host` in replicas.

    A prediction counts replicas, while the options count processes. Without `per_host`, a host has one replica.

    Raises:
        ModelError: (RX0442) The processes don't fill the hosts, or a host doesn't hold whole replicas.
    """
    per_host = shards if network.per_host == 1 else network.per_host
    replicas = count_replicas(workers, shards)
    if workers % per_host:
        problem = f"{workers} workers don't fill hosts of {per_host}"
        raise ModelError("RX0442", problem, "give a multiple of per_host")
    return replicas, with_hosts_of(network, per_host, shards)


def with_hosts_of(network: Network, processes: int, shards: int) -> Network:
    """Return the network for hosts with this number of `processes`. Its `per_host` counts replicas.

    Raises ModelError (RX0442) if a replica would span two hosts.
    """
    if processes % shards:
        problem = f"hosts of {processes} processes don't hold whole replicas of {shards} shards"
        help = "a prediction needs each replica within a host, so give a per_host that the shards divide"
        raise ModelError("RX0442", problem, help)
    return replace(network, per_host=processes // shards)


def console() -> Console:
    return Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else WIDE)


def notes(profile: Profile) -> list[str]:
    """Return the reasons why the predicted times may be wrong."""
    failure = profile.trace_failure
    return [f"the weights are taken in the order of registration, since {failure}"] if failure else []
