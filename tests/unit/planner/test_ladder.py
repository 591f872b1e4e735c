"""The choice of a plan from the ladder, and its predictions against the measured steps of benchmarks/steps."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median

import msgspec
import pytest
from efficiencies import DELAYED, invent, invent_for_shipped_ladder

from relaxc.planner import ladder
from relaxc.planner.ladder import Target, choose, efficiency_of, link_rate, manifest_of, predict_rung
from relaxc.planner.network import network_from_rates
from relaxc.planner.network_text import parse_network
from relaxc.planner.predict.forecast import Forecast
from relaxc.planner.profile.profile import estimated_profile
from relaxc.planner.traffic import gpt2_parameters
from relaxc.protocol.parameters import Parameter

GPT2 = gpt2_parameters()
STEPS = [json.loads(line) for line in (Path(__file__).parents[3] / "benchmarks/steps/links.jsonl").open()]


def target(network: str, seconds: float = 0.5, workers: int = 4, **more: int) -> Target:
    return Target(estimated_profile(GPT2, seconds, "cuda"), parse_network(network), workers, **more)


@pytest.mark.parametrize(
    ("network", "spec"),
    [("400Gbps, 5us", "allreduce"), ("50Gbps, 5us", "bf16"), ("1Gbps", "local_sgd")],
)
def test_the_choice_is_the_most_exact_rung_near_the_shortest_time(
    monkeypatch: pytest.MonkeyPatch, network: str, spec: str
) -> None:
    invent(monkeypatch, bf16=(1.0,), local_sgd=(0.7, 1.0))
    choice = choose(target(network))
    shortest = min(rung.step / rung.efficiency.median for rung in choice.predictions)
    assert choice.best is next(rung for rung in choice.predictions if rung.time_to_loss <= 1.03 * shortest)
    assert choice.best.spec == spec


def test_the_shipped_ladder_is_measured_and_goes_down_with_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(efficiency_of(spec, 4, has_sites) for spec in ladder.shipped().specs for has_sites in (False, True))
    invent_for_shipped_ladder(monkeypatch)
    choices = [choose(target(network)) for network in ("400Gbps, 5us", "20Gbps", "500Mbps", "100Mbps, 25ms")]
    assert not [rung for rung in choices[0].predictions if rung.ruled_out]
    places = [choice.predictions.index(choice.best) for choice in choices]
    assert places[0] == 0 and places == sorted(set(places))


def changes_only_precision(spec: str) -> bool:
    """Whether each step gets the mean of its own batch's gradients, and no program can write to a weight."""
    return all(
        body.gradient is not None
        and body.gradient.delay == body.staleness == 0
        and body.gradient.exchange.topology is None
        and body.replication == "replicated"
        and body.program is None
        and body.result is None
        for body in manifest_of(spec).bodies
    )


def test_the_rungs_that_change_only_the_precision_of_gradients_come_first_and_include_the_default_tier() -> None:
    shipped = ladder.shipped()
    assert shipped.specs[: shipped.last_of_precision + 1] == list(filter(changes_only_precision, shipped.specs))
    assert shipped.names[shipped.limit() : shipped.last_of_precision + 1] == ["three_bits", "two_bits"]


@pytest.mark.parametrize("up_to", [None, "allreduce", "bf16", "two_bits", "late_updates", "fastest"])
def test_no_rung_beyond_the_limit_is_chosen(up_to: str | None) -> None:
    choice = choose(target("100Mbps, 25ms"), limit=ladder.shipped().limit(up_to))
    assert choice.best.rung.name == {None: "three_bits", "fastest": choice.best_without_limit.rung.name}.get(
        up_to, up_to
    )


def plausible_targets() -> Iterator[Target]:
    """Yield GPT-2 on 4 hosts, from a rack to the internet, and then with data by site, and with accumulation."""
    links = ("400Gbps, 5us", "50Gbps, 5us", "10Gbps", "3Gbps", "2Gbps, 40ms", "1Gbps", "500Mbps", "100Mbps, 25ms")
    yield from map(target, links)
    yield from (target(link, seconds=0.05) for link in ("10Gbps, 50ms", "10Gbps, 100ms"))
    for link in links[2:]:
        yield target(link, has_sites=True)
        yield Target(estimated_profile(GPT2, 2.0, "cuda", backward=0.15), parse_network(link), 4)


@pytest.mark.slow
def test_each_rung_is_the_best_choice_somewhere() -> None:
    """A rung must beat all rungs that suit the same scripts, and not only the rungs before it."""
    shipped = ladder.shipped()
    allowed = (
        shipped.specs[: shipped.limit() + 1],
        shipped.specs[: shipped.last_of_precision + 1],
        [spec for spec in shipped.specs if manifest_of(spec).keeps_replicas_equal],
        shipped.specs,
    )
    never_chosen = set(shipped.specs)
    for each in plausible_targets():
        rungs = choose(each).predictions
        never_chosen -= {ladder._best_of([rung for rung in rungs if rung.spec in specs]).spec for specs in allowed}
        if not never_chosen:
            break
    assert not never_chosen, "remove these rungs from specs/ladder.toml, or add the target on which they are best"


def test_the_embedding_gets_a_delay_if_only_its_exchange_takes_time(monkeypatch: pytest.MonkeyPatch) -> None:
    invent_for_shipped_ladder(monkeypatch, late_gradients=0.8)
    gpt2 = target("10Gbps, 200us")
    assert choose(gpt2).best.spec == "late_embeddings"
    assert choose(target("1Gbps, 200us, per_machine=4", workers=8)).best.spec == "late_updates"
    nameless = estimated_profile([replace(p, name=str(p.number)) for p in GPT2], 0.5, "cuda")
    assert choose(replace(gpt2, profile=nameless)).best.spec == "four_bits", "the same plan, and an earlier rung"


def test_one_bad_task_does_not_decide_the_rank_of_a_rung(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch, ("allreduce", "late_updates", "late_signs"), late_updates=(0.3, 0.9, 1.2), late_signs=(0.8,))
    best = choose(target("2Gbps")).best
    assert (best.spec, str(best.efficiency)) == ("late_updates", "0.90 (0.30 to 1.00)")


def test_with_data_by_site_only_the_tasks_with_sites_count(monkeypatch: pytest.MonkeyPatch) -> None:
    with_sites = {"late_gradients": 0.95, "late_updates": 0.5}
    invent(monkeypatch, ("allreduce", *with_sites), with_sites, late_gradients=(0.6, 0.7), late_updates=(0.9, 1.0))
    usual, by_site = (choose(replace(target("2Gbps"), has_sites=has_sites)) for has_sites in (False, True))
    assert (usual.best.spec, by_site.best.spec) == ("late_updates", "late_gradients")
    assert [str(efficiency_of("late_updates", 4, has_sites=each)) for each in (False, True)] == [
        "0.90 (0.50 to 1.00)",
        "0.50",
    ]
    assert "data differ" not in usual.best.description
    assert re.search(r"the workers' data differ, .* was 0\.95\.", by_site.best.description)


def test_rungs_that_are_not_measured_or_too_large_are_not_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch, **{DELAYED: (0.9,)}, rungs=("allreduce", DELAYED, "bytegrad"))
    choice = choose(target("10Gbps"))
    reasons = ["", "", "its efficiency was not measured"]
    assert [rung.ruled_out for rung in choice.predictions] == reasons
    assert choice.best.option == f"--spec '{DELAYED}'"
    tight = choose(target("10Gbps", free_memory=choice.best.memory - 1))
    assert tight.best.spec == "allreduce" and "are free" in tight.predictions[1].ruled_out
    assert choose(target("10Gbps", free_memory=-1)).best.memory == min(rung.memory for rung in choice.predictions)


def test_one_machine_alone_can_be_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch)
    assert choose(target("10Mbps")).alone_is_faster
    assert not choose(target("10Gbps")).alone_is_faster
    assert not choose(target("10Mbps, per_machine=4")).alone_is_faster, "there is only one machine"


def test_more_workers_lower_the_efficiency_of_local_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch, local_sgd=(0.5, 0.8, 1.0))
    found = [str(efficiency_of("local_sgd", workers)) for workers in (2, 4, 7)]
    assert found == ["0.80 (0.50 to 1.00)", "0.80 (0.50 to 1.00)", "0.67 (0.33 to 1.00)"]
    assert efficiency_of(DELAYED, 64) == efficiency_of(DELAYED, 4), "all workers have the same weights"
    assert efficiency_of("alone", 2).median > 0.5
    by_host = predict_rung("local_sgd", manifest_of("local_sgd"), target("1Gbps, per_machine=4", workers=16))
    assert by_host.efficiency == (0.8, 0.5, 1.0)


@pytest.mark.parametrize("spec", ["bf16", "four_bits"])
def test_the_rate_of_the_link_follows_from_a_measured_exchange(spec: str) -> None:
    real, manifest = target("300Mbps, 10ms"), manifest_of(spec)
    step = Forecast(manifest, real.profile, 4).seconds(real.network)
    unknown = replace(real, network=real.network.with_rate(1e12))
    assert link_rate(manifest, unknown, step - 0.5) == pytest.approx(3e8, rel=0.02)
    assert link_rate(manifest, unknown, 0.0) > 1e11


def test_a_step_is_no_shorter_than_three_delays_if_each_step_starts_an_exchange() -> None:
    assert predict_rung("", manifest_of("late_signs"), target("10Gbps, 200ms", 0.2)).step == pytest.approx(0.6, rel=0.1)


def test_a_large_model_is_predicted_with_few_pieces() -> None:
    """The prediction is close to the prediction with the real buckets, which takes much longer for a larger model."""
    parameters = [Parameter(number, str(number), (4096, 4096), "f32") for number in range(48)]
    large = Target(estimated_profile(parameters, 2.0, "cuda"), parse_network("2Gbps"), 4)
    exact = Forecast(manifest_of("four_bits"), large.profile, 4).seconds(large.network)
    assert predict_rung("", manifest_of("four_bits"), large).step == pytest.approx(exact, rel=0.05)


@pytest.mark.parametrize("row", STEPS, ids=lambda row: f"{row['hosts']}x{row['per_host']}-{row['mbit']}")
def test_predictions_hold_against_measured_steps(row: dict) -> None:
    """The benchmark divides the model, the buckets and the link by 64. Its output layer reads the first embedding."""
    parameters = gpt2_parameters(12, 96, 50257 // 8, 1024 // 8)
    profile = estimated_profile(parameters, median(row["no exchange"]))
    network = network_from_rates(row["mbit"] * 1e6 / 64, parse_network(f"1Gbps, {row['delay']}").link.fixed)
    scaled = Target(profile, replace(network, per_machine=row["per_host"]), row["hosts"] * row["per_host"])
    for name in ("DDP", "four_bits", "late_gradients", "late_updates"):
        manifest = manifest_of(name.replace("DDP", "allreduce"))
        sizes = {key: size // 64 for key, size in msgspec.structs.asdict(manifest).items() if "_bytes" in key}
        manifest = msgspec.structs.replace(manifest, **sizes)
        step = Forecast(manifest, profile, scaled.workers, row["per_host"]).seconds(scaled.network)
        assert step == pytest.approx(median(row[name]), rel=0.2), name


@pytest.mark.slow
def test_the_choice_needs_no_torch_and_is_the_same_in_each_process() -> None:
    program = """
import sys
from relaxc.planner import ladder, network_text, traffic
from relaxc.planner.profile.profile import estimated_profile
profile = estimated_profile(traffic.gpt2_parameters(), 0.5, "cuda")
print(ladder.choose(ladder.Target(profile, network_text.parse_network("1Gbps"), 4)))
assert "torch" not in sys.modules
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str(ladder.choose(target("1Gbps")))
