"""The calls and the bytes of a step for models of full size on two hosts, in a dry run of the mock GPU."""

from dataclasses import replace

import gpu
import pytest

from benchmarks.gpu.cases import Case
from benchmarks.gpu.counts import count
from benchmarks.gpu.record.training import record

pytestmark = [gpu.only_mock_gpu, pytest.mark.mock_nccl]


def test_the_default_limits_its_waits_and_its_bytes_after_the_last_gradient() -> None:
    recording = record(Case("llama1b", 2, "two_bits"))
    assert count(recording).operators <= 1200  # with a share of the last step, which measures the norms
    counts = count(replace(recording, log=recording.log.rpartition("note step")[0].rpartition("\n")[0], measured=4))
    assert 0 < counts.host_waits <= 8  # All are waits for NCCL.
    assert 0 < counts.late_host_bytes <= 0.3 * counts.host_bytes
    assert counts.operators <= 900 and counts.gloo_bytes == 0


def test_a_delayed_spec_sends_only_the_bytes_of_the_link_through_gloo() -> None:
    counts = count(record(Case("gpt2", 2, "late_updates")))
    assert 0 < counts.gloo_bytes == counts.link_bytes


def test_low_rank_limits_its_operators() -> None:
    assert count(record(Case("llama1b", 1, "low_rank"))).operators <= 2500
