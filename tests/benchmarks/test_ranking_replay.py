"""The ranking of `relaxc predict` against the replayed steps of benchmarks/gpu/. Both are estimates."""

import pytest

from benchmarks.gpu.cases import CLUSTERS
from benchmarks.gpu.replay.rates import LINK_LATENCY, Cluster
from benchmarks.gpu.shapes import parameters_of
from benchmarks.gpu.step_tables import best_estimate
from benchmarks.step_time.kernels import codec_speed
from benchmarks.step_time.predictions.other_studies import replay_estimates
from relaxc.model.profile import estimated_profile
from relaxc.predict.efficiency import DDP
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import RANKED, Target, manifest_of, predict_plan, rank
from relaxc.predict.simulator.hardware import CPU, KernelCosts

CASES = [
    pytest.param(model, cluster, id=f"{model}, {cluster.name}")
    for model in ("gpt2", "llama1b")
    for cluster in CLUSTERS[model]
    if cluster.latency == LINK_LATENCY and cluster.hosts == 2
]


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(("model", "cluster"), CASES)
def test_the_first_plan_is_close_to_the_best_plan_of_the_replay(model: str, cluster: Cluster) -> None:
    """The prediction gets no rate of the card. Plans are compared by their time to a loss."""
    profile = estimated_profile(parameters_of(model), best_estimate(model, "alone", cluster)["step"] / 1e3, "cuda")
    network = parse_network(f"{cluster.gbit}Gbps, {1e6 * cluster.latency:g}us, per_host={cluster.gpus}")
    ranking = rank(Target(profile, network, 2 * cluster.gpus))
    replayed = {
        spec: best_estimate(model, "ddp" if spec == DDP else spec, cluster)["step"] / plan.efficiency.median
        for spec, plan in ranking.plans.items()
    }
    assert replayed[ranking.best.spec] <= 1.15 * min(replayed.values()), replayed
    if suggested := ranking.much_faster(RANKED):
        assert replayed[suggested.spec] < replayed[ranking.autotuned.spec], replayed


@pytest.mark.parametrize("model", ["gpt2", "llama1b", "llama8b"])
def test_ddps_predicted_step_is_within_a_tenth_of_the_replay(model: str) -> None:
    """ResNet-50 is left out. Its profile would need a trace, since its layers' times don't follow their sizes."""
    for cluster in CLUSTERS[model]:
        name, target, seconds = replay_estimates(model, cluster)
        assert predict_plan(DDP, manifest_of(DDP), target).step == pytest.approx(seconds[DDP], rel=0.1), name


def test_the_predicted_rate_of_fitted_relative_to_memcpy_is_the_measured_one() -> None:
    """Dividing by the time of memcpy cancels the speed of the machine."""
    saved, costs = codec_speed.RESULTS.one(codec="fitted(4)"), KernelCosts(CPU, None)
    codec = manifest_of("four_bits").exchanges[-1].codec
    predicted = costs.coding(codec, saved["elements"]) / costs.elementwise(saved["elements"], operands=2)
    assert predicted == pytest.approx((saved["encode"] + saved["decode"]) / 2 / saved["memcpy"], rel=0.25)
