"""Predicts the steps whose times other benchmarks have saved. Nothing is timed here."""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from benchmarks.end_to_end.baselines import settings as baselines
from benchmarks.papers.bagua import settings as bagua
from benchmarks.papers.bagua.models import timed_model
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded
from relaxc.model.parameters import read_parameters
from relaxc.model.profile import estimated_profile
from relaxc.predict.efficiency import DDP
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import RECOMMENDED, Target, manifest_of, predict_plan
from relaxc.predict.traffic import gpt2_parameters

RESULTS = Results.beside(__file__)


class SavedSteps(NamedTuple):
    """The seconds of a step with each spec, for one model and one cluster."""

    name: str
    target: Target
    seconds: dict[str, float]


def bagua_steps() -> Iterator[SavedSteps]:
    for row in bagua.STEP_TIMES.rows():
        profile = estimated_profile(read_parameters(timed_model(row["model"])[0]).parameters, bagua.COMPUTATION)
        target = Target(profile, parse_network(row["network"]), bagua.WORKERS)
        seconds = {spec: row[spec]["milliseconds"] / 1000 for spec in bagua.PREDICTED}
        yield SavedSteps(f"{row['model']}, {row['network']}", target, seconds)


def emulated_gpu_steps() -> Iterator[SavedSteps]:
    for network in baselines.NETWORKS:
        saved = {row["method"]: row["step"] for row in baselines.TIMES.rows(network=network.key, micro_batches=1)}
        cluster, profile = network.cluster, estimated_profile(gpt2_parameters(), saved["alone"], "cuda")
        target = Target(profile, parse_network(f"{cluster.mbit}Mbps, {cluster.delay}"), cluster.hosts)
        seconds = {DDP: saved["ddp"]} | {spec: saved[spec] for spec in RECOMMENDED if spec in saved}
        yield SavedSteps(network.key, target, seconds)


STUDIES = {
    "measured: BAGUA's study": bagua_steps,
    "measured: GPT-2 on emulated GPUs": emulated_gpu_steps,
}


def with_predictions(saved: SavedSteps) -> Row:
    predicted = {spec: rounded(predict_plan(spec, manifest_of(spec), saved.target).step) for spec in saved.seconds}
    return {"saved": saved.seconds, "predicted": predicted}


def measure() -> None:
    for study, read in STUDIES.items():
        for saved in read():
            RESULTS.measure(partial(with_predictions, saved), *saved.seconds, study=study, setting=saved.name)
