"""Predicts steps as `relaxc predict` does, for a cluster that is too large to emulate. Nothing is measured here."""

from dataclasses import replace

from benchmarks.papers.bagua import settings
from benchmarks.papers.bagua.models import timed_model
from benchmarks.papers.bagua.settings import Network
from benchmarks.support.results import Row
from relaxc.model.parameters import read_parameters
from relaxc.model.profile import Profile, estimated_profile
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import Target, manifest_of, predict_plan
from relaxc.predict.traffic import gpt2_parameters


def on_the_papers_cluster(network: Network) -> dict[str, Row]:
    """Predict GPT-2 on GPUs. The GPUs of a host have NVLink."""
    profile = estimated_profile(gpt2_parameters(), settings.GPT2_COMPUTATION, "cuda")
    return _predict(profile, network, settings.PAPER_HOSTS, settings.PAPER_PER_HOST)


def as_measured(model: str, network: Network) -> dict[str, Row]:
    """Predict the steps that timing.py measures."""
    profile = estimated_profile(read_parameters(timed_model(model)[0]).parameters, settings.COMPUTATION)
    return _predict(profile, network, settings.WORKERS, per_host=1)


def _predict(profile: Profile, network: Network, hosts: int, per_host: int) -> dict[str, Row]:
    """Return for each algorithm the time of a step, and the bytes that leave a host by the plan's schedule."""
    target = Target(profile, replace(parse_network(network.link), per_host=per_host), hosts * per_host)
    plans = (predict_plan(name, manifest_of(name), target) for name in settings.PREDICTED)
    return {plan.spec: {"milliseconds": round(1000 * plan.step), "bytes": round(plan.bytes)} for plan in plans}
