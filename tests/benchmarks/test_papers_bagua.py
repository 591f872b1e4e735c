"""The study of Bagua measures what it says."""

import json
import subprocess
import sys

import pytest
from folders import ROOT

from benchmarks.papers.bagua import prediction, settings
from benchmarks.papers.bagua.layers import layers_of
from benchmarks.papers.bagua.learning import run_of
from benchmarks.papers.bagua.models import timed_model
from benchmarks.papers.bagua.settings import ASYNCHRONOUS
from benchmarks.papers.bagua.timing import steps_per_average
from relaxc.compiler import pipeline
from relaxc.predict.traffic import gpt2_parameters

TWO_VARIANTS = """
import json
from benchmarks.papers.bagua import settings, timing

timing.COMPUTATION = 0.0
sizes = {name: settings.VARIANTS[name].bucket_bytes for name in ("no overlap", "no buckets")}
plans = {name: timing.plan_of(settings.Variant("process", size, "none")) for name, size in sizes.items()}
print(json.dumps(timing.time_plans({"DDP": None} | plans, "LSTM", 2, "")))
"""


@pytest.mark.slow
def test_the_ablation_runs_with_one_bucket_and_with_a_bucket_for_each_tensor() -> None:
    run = subprocess.run([sys.executable, "-c", TWO_VARIANTS], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    rows = json.loads(run.stdout)
    assert rows["no overlap"]["buckets"] == 1
    assert rows["no buckets"]["buckets"] == len(list(timed_model("LSTM")[0].parameters()))


@pytest.mark.slow
def test_the_prediction_for_16_hosts_has_the_bytes_of_each_algorithm_and_waits_for_them() -> None:
    network = min(settings.PAPER_NETWORKS, key=lambda each: each.megabits)
    predicted, saved = (
        prediction.on_the_papers_cluster(network),
        settings.PREDICTION.one(network=network.link, model="GPT-2"),
    )
    elements = sum(parameter.elements for parameter in gpt2_parameters())
    # A ring of 128 processes leaves each host once. In the other algorithms the workers are the 16 hosts.
    ring, among_hosts = 4 * 2 * 127 / 128, 2 * 15 / 16
    per_element = {"allreduce": ring, "bytegrad": among_hosts, "qadam": among_hosts, "shift_one": 4, "dcd_psgd": 2}
    for name, size in per_element.items():
        assert predicted[name]["bytes"] == pytest.approx(size * elements, rel=0.03), name
        assert predicted[name]["milliseconds"] > 8 * size * elements / network.megabits / 1000, name
        assert saved[name] == pytest.approx(predicted[name], rel=0.05), (
            "run `python -m benchmarks.papers.bagua --again --only prediction`"
        )


def test_the_convolutions_take_most_of_the_backward_pass() -> None:
    layers = layers_of(*timed_model("CNN"))
    assert sum(work for shapes, work in layers if len(shapes[0]) == 4) > 0.75 * sum(work for _, work in layers)


def test_the_steps_before_the_first_average_and_after_the_last_one_do_not_count() -> None:
    assert steps_per_average([0, 0, 0, 0, 1, 1, 2, 2, 2, 3, 3]) == 2.5


@pytest.mark.parametrize(("algorithm", "period"), [("qadam", None), (ASYNCHRONOUS, 12)])
def test_the_trained_specs_are_valid(algorithm: str, period: int | None) -> None:
    spec = run_of(algorithm, "LSTM", settings.TRAINING_STEPS, period).spec
    pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(spec), {}))
