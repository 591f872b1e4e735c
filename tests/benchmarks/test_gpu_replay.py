"""The counts and the estimates of benchmarks/gpu, for recordings that are written by hand."""

import sys
from pathlib import Path

import pytest

from benchmarks import publish
from benchmarks.gpu import steps
from benchmarks.gpu.cases import METHODS, Case, clusters_of
from benchmarks.gpu.recording import Kernel, Recording, kernels_of
from benchmarks.gpu.replay import rates
from benchmarks.gpu.replay.counts import Counts, count
from benchmarks.gpu.replay.kernel_times import kernel_seconds
from benchmarks.gpu.replay.timeline import estimate
from benchmarks.gpu.replay.traffic import SENDS, nccl_traffic
from benchmarks.step_time.steps.timing import period_of
from benchmarks.support.results import Results
from relaxc.attach.plan import open_plan
from relaxc.build.kernels import Targets
from relaxc.compiler.driver import compile_plan
from relaxc.compiler.pipeline import read_spec

GB = 10**9
CARD = rates.Card("slow", memory=GB, flops=GB, bus=10 * GB, channel=GB, encode=2e-9, decode=1e-9)
CLUSTER = rates.Cluster(CARD, gpus=2, gbit=8 / rates.LINK_PAYLOAD, compute=10)
"""The link carries a gigabyte in a second. Everything is so slow that the costs of the calls don't matter."""
HALF = "compute main 500000"
FORK, JOIN = ("record main ready", "wait side ready"), ("record side done", "wait main done")


def recording_of(*lines: str, **facts: object) -> Recording:
    """Return three equal steps on 2 x 2 GPUs."""
    return Recording("".join(f"python {line}\n" for line in ("note step", *lines)) * 3, gpus=2, **facts)


def seconds(recording: Recording, synchronizes: bool = False, **cluster: float) -> float:
    return round(estimate(recording, CLUSTER._replace(**cluster), synchronizes).step, 2)


def send(gigabytes: int, device: int = 2) -> str:
    return f"nccl side {SENDS} communicator >{device}:{gigabytes * GB}"


def gloo_send(bucket: int, link: int, loopback: int = 0) -> tuple[str, str]:
    return f"note gloo_send job {bucket} {link * GB} {loopback * GB} 1", "record main ready"


@pytest.mark.parametrize(("gigabytes", "step"), [(4, 10), (7, 12)])
def test_nccl_overlaps_with_the_rest_of_the_pass(gigabytes: int, step: int) -> None:
    assert seconds(recording_of(HALF, *FORK, send(gigabytes), HALF, *JOIN)) == step


def test_a_kernel_of_another_stream_delays_the_pass() -> None:
    assert seconds(recording_of(HALF, *FORK, f"op side aten::mul_ m{GB}:", HALF, *JOIN)) == 12


@pytest.mark.parametrize("product", ["mm", "addmm r4:1"])
def test_a_product_takes_the_time_of_its_arithmetic(product: str) -> None:
    assert seconds(recording_of(HALF, f"op main aten::{product} r4:1000x500 r4:500x3000")) == 5 + 3


def test_a_wait_of_the_host_for_nccl_is_counted_and_stops_the_launches() -> None:
    wait = ("record side done", "note blocks", "wait other done", "note goes_on")
    recording = recording_of(HALF, *FORK, send(4), *wait, HALF)
    assert (count(recording).host_waits, seconds(recording)) == (1, 14)


def test_synchronize_waits_for_a_delayed_exchange_only_over_nccl() -> None:
    over_nccl = recording_of(HALF, *JOIN, *FORK, send(4))
    over_gloo = recording_of(HALF, "note gloo_wait job 0", *gloo_send(0, 4))
    assert [seconds(over_nccl), seconds(over_nccl, synchronizes=True)] == [5, 9]
    assert [seconds(over_gloo), seconds(over_gloo, synchronizes=True)] == [5, 5]


def test_each_nccl_group_pays_the_latency_and_gloo_pays_it_once() -> None:
    assert seconds(recording_of(HALF, *FORK, send(1), send(1), *JOIN), latency=3) == 5 + 2 + 6
    over_gloo = recording_of(HALF, *gloo_send(0, 1), *gloo_send(1, 1), "note gloo_wait job -1")
    assert seconds(over_gloo, latency=3) == 5 + 2 + 3


@pytest.mark.parametrize(("loopback", "sending"), [(0, 1), (2, 15 * GB / rates.GLOO)])
def test_only_bytes_that_gloo_has_forwarded_grow_with_the_followers(loopback: int, sending: float) -> None:
    assert seconds(recording_of(HALF, *gloo_send(0, 1, loopback), "note gloo_wait -1 -1"), gpus=8) == 5 + sending


def test_the_scales_of_an_element_take_a_part_of_the_time_to_decode_it() -> None:
    card = rates.RTX_4090
    plain, scaled = (kernel_seconds(Kernel(1000, 1, True, False, has), 1e6, 1, card) for has in (False, True))
    assert scaled - plain == pytest.approx(1e9 * rates.SCALING * card.decode)


def test_host_slices_divide_the_kernels_and_share_the_link() -> None:
    lines = (HALF, "kernel main encode 1000000 2", *FORK, send(1), *JOIN)
    recording = recording_of(*lines, is_sliced=True, kernels={"encode": Kernel(1000, 1, True, True)})
    assert [seconds(recording), seconds(recording, gpus=8)] == [5 + 4 + 2, 5 + 1 + 2]


@pytest.mark.parametrize(
    ("name", "messages", "is_sharded", "traffic"),
    [
        ("ncclAllReduce", ">1:80 <1:80", False, (140, 0)),
        ("ncclAllReduce", ">1:80 >2:80 >3:80", False, (140, 80)),
        ("ncclAllReduce", ">2:80", True, (0, 160)),
        ("ncclAllGather", ">1:40", True, (70, 0)),
        ("ncclReduceScatter", ">1:40", True, (70, 0)),
        ("ncclBroadcast", ">1:80 <1:0", False, (80, 0)),
        (SENDS, ">1:80 >2:40", False, (560, 40)),
    ],
)
def test_the_bytes_of_nccl_with_eight_gpus(name: str, messages: str, is_sharded: bool, traffic: tuple) -> None:
    recording = recording_of(f"nccl side {name} communicator {messages}", is_sharded=is_sharded)
    assert nccl_traffic(recording.calls("nccl")[0], recording, gpus=8) == traffic


@pytest.mark.parametrize(("hosts", "gpus", "traffic"), [(1, 8, (140, 0)), (2, 2, (80, 120)), (4, 2, (80, 140))])
def test_the_bytes_of_nccls_ring(hosts: int, gpus: int, traffic: tuple) -> None:
    recording = recording_of("nccl side ncclAllReduce communicator >1:80 >2:80 >3:80")
    assert nccl_traffic(recording.calls("nccl")[0], recording, gpus, hosts) == traffic


def test_a_collective_without_a_cost_is_refused() -> None:
    with pytest.raises(ValueError, match="no cost for ncclGather"):
        count(recording_of(HALF, "nccl side ncclGather communicator >1:8"))


def test_the_counts_are_those_of_a_mean_step() -> None:
    late = (send(1, device=1), "op main aten::zero_ m4:1", "copy main on_device 4", *gloo_send(0, 1, 2), "sync main")
    counts = count(recording_of("sync timer", HALF, send(3, device=1), HALF, *late, measured=2))
    sizes = {"host_bytes": 4 * GB, "late_host_bytes": GB, "link_bytes": GB, "gloo_bytes": 3 * GB}
    assert counts == Counts(operators=2, nccl_groups=2, host_waits=1, **sizes)


@pytest.mark.parametrize("name", [name for name, method in METHODS.items() if method.spec])
def test_a_recording_has_each_turn_of_each_exchange(name: str) -> None:
    """A shorter one would miss the turns of a rare exchange, or count them too often."""
    assert METHODS[name].measured_steps % period_of(METHODS[name].spec, workers=2) == 0


def test_a_recording_serves_only_clusters_with_its_transport_and_its_kind_of_host() -> None:
    assert [each.gbit for each in clusters_of(Case("llama1b", 2, "two_bits"), uses_gloo=False)] == [10, 25]
    assert [each.gbit for each in clusters_of(Case("llama1b", 2, "two_bits", True), uses_gloo=True)] == [1]
    assert [each.gpus for each in clusters_of(Case("gpt2", 1, "two_bits"), uses_gloo=False)] == [1]
    assert [each.gpus for each in clusters_of(Case("gpt2", 1, "ddp"), uses_gloo=False)] == [1, 8, 8, 2, 8]
    assert [each.hosts for each in clusters_of(Case("gpt2", 8, "two_bits", hosts=1), uses_gloo=False)] == [1]
    assert [each.hosts for each in clusters_of(Case("gpt2", 8, "two_bits"), uses_gloo=False)] == [2, 2]


def test_the_command_records_only_the_selected_cases_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = []

    def record(case: Case) -> dict:
        recorded.append(case.method)
        recording_of(HALF).save(tmp_path / f"{case.name}.gz")
        return {}

    monkeypatch.setattr(steps, "recorded", record)
    monkeypatch.setattr(steps, "RECORDINGS", tmp_path)
    monkeypatch.setattr(steps, "RESULTS", Results(tmp_path / "steps.jsonl"))
    monkeypatch.setattr(publish, "publish", lambda _: None)
    for arguments in (["gpt2.*_hook"], ["gpt2.*_hook"], ["gpt2.*.fp16_hook", "--again"], ["--replay"]):
        monkeypatch.setattr(sys, "argv", ["steps", *arguments])
        steps.main()
    assert recorded == ["fp16_hook", "powersgd_hook", "fp16_hook"]
    assert [row["estimated_ms"][0]["step"] for row in steps.RESULTS.rows()] == [50, 50]


def test_the_bytes_of_a_kernel_are_read_from_its_source() -> None:
    plan = open_plan(compile_plan(read_spec("two_bits"), {}, "spec", targets=Targets(cpu=False)).folder)
    kernels = kernels_of(plan)
    # Encoding reads the gradient, and reads and writes a residual in bf16. Decoding writes the gradient.
    assert {kernel.bytes_per_element for name, kernel in kernels.items() if name.endswith("_encode_f32")} == {8}
    assert {kernel.bytes_per_element for name, kernel in kernels.items() if name.endswith("_decode_f32")} == {4}
