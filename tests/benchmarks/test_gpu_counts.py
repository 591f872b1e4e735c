"""The counts of benchmarks/gpu, for recordings that are written by hand."""

import sys
from pathlib import Path

import pytest

from benchmarks import publish
from benchmarks.gpu import steps
from benchmarks.gpu.cases import METHODS, Case
from benchmarks.gpu.counts import SENDS, Counts, count
from benchmarks.gpu.recording import Recording
from benchmarks.step_time.steps.timing import period_of
from benchmarks.support.results import Results

GB = 10**9
LAYER = "compute main 0"


def recording_of(*lines: str, gpus: int = 2, **facts: object) -> Recording:
    """Return three equal steps on two hosts."""
    return Recording("".join(f"python {line}\n" for line in ("note step", *lines)) * 3, gpus, **facts)


def send(gigabytes: int, device: int) -> str:
    return f"nccl side {SENDS} communicator >{device}:{gigabytes * GB}"


def test_only_a_wait_in_which_the_engine_blocks_is_one_of_the_host() -> None:
    recording = recording_of(LAYER, "wait side ready", "note blocks", "wait other done", "note goes_on", LAYER)
    assert count(recording).host_waits == 1


@pytest.mark.parametrize(
    ("name", "messages", "gpus", "is_sharded", "traffic"),
    [
        ("ncclAllReduce", ">1:80 <1:80", 8, False, (140, 0)),
        ("ncclAllReduce", ">1:80 >8:80 >9:80", 8, False, (140, 80)),
        ("ncclAllReduce", ">1:80 >2:80 >3:80", 2, False, (80, 120)),
        ("ncclAllReduce", ">2:80", 2, True, (0, 160)),
        ("ncclAllGather", ">1:10", 8, True, (70, 0)),
        ("ncclReduceScatter", ">1:10", 8, True, (70, 0)),
        ("ncclBroadcast", ">1:80 <1:0", 8, False, (80, 0)),
        (SENDS, ">1:80 >2:40", 2, False, (80, 40)),
    ],
)
def test_the_bytes_of_nccl(name: str, messages: str, gpus: int, is_sharded: bool, traffic: tuple) -> None:
    counts = count(recording_of(LAYER, f"nccl side {name} communicator {messages}", gpus=gpus, is_sharded=is_sharded))
    assert (counts.host_bytes, counts.link_bytes) == traffic


def test_host_slices_share_the_link() -> None:
    assert count(recording_of(LAYER, send(1, device=2), f"note gloo_send {GB} 0", is_sliced=True)).link_bytes == 4 * GB


def test_a_collective_with_unknown_bytes_is_refused() -> None:
    with pytest.raises(ValueError, match="the bytes of ncclGather are unknown"):
        count(recording_of(LAYER, "nccl side ncclGather communicator >1:8"))


def test_the_counts_are_those_of_a_mean_step() -> None:
    late = (send(1, device=1), "op main aten::zero_ m4:1", "copy main on_device 4", f"note gloo_send {GB} {2 * GB}")
    counts = count(recording_of("sync timer", LAYER, send(3, device=1), LAYER, *late, "sync main", measured=2))
    sizes = {"host_bytes": 4 * GB, "late_host_bytes": GB, "link_bytes": GB, "gloo_bytes": 3 * GB}
    assert counts == Counts(operators=2, nccl_groups=2, host_waits=1, **sizes)


@pytest.mark.parametrize("name", [name for name, method in METHODS.items() if method.spec])
def test_a_recording_has_each_turn_of_each_exchange(name: str) -> None:
    """A shorter one would miss the turns of a rare exchange, or count them too often."""
    assert METHODS[name].measured_steps % period_of(METHODS[name].spec, workers=2) == 0


def test_the_command_records_only_the_selected_cases_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = []

    def record(case: Case) -> dict:
        recorded.append(case.method)
        return {}

    monkeypatch.setattr(steps, "recorded", record)
    monkeypatch.setattr(steps, "RESULTS", Results(tmp_path / "steps.jsonl"))
    monkeypatch.setattr(publish, "publish", lambda _: None)
    for arguments in (["gpt2.*_hook"], ["gpt2.*_hook"], ["gpt2.*.fp16_hook", "--again"]):
        monkeypatch.setattr(sys, "argv", ["steps", *arguments])
        steps.main()
    assert recorded == ["fp16_hook", "powersgd_hook", "fp16_hook"]
