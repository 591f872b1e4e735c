"""The check of CPU memory for a plan that is offloaded."""

from pathlib import Path

import pytest
from sample_plans import manifest_of

from relaxc.errors import ModelError
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.worker.setup import memory_check


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with 20 MB available."""
    monkeypatch.setattr(memory_check, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(memory_check, "CGROUP", tmp_path)
    (tmp_path / "meminfo").write_text("MemTotal:  99999999 kB\nMemAvailable:   20000 kB\n")
    (tmp_path / "memory.stat").write_text("anon 300\nfile 5000\nshmem 20\nanon_thp 7\n")
    (tmp_path / "memory.max").write_text("max\n")
    return tmp_path


def test_the_limit_of_a_container_counts(machine: Path) -> None:
    assert memory_check.available_bytes() == 20000 * 1024
    (machine / "memory.max").write_text("10000\n")
    assert memory_check.available_bytes() == 10000 - 320


@pytest.mark.usefixtures("machine")
def test_buffers_and_pinned_copies_count() -> None:
    def check(elements: int) -> None:
        parameters = [Parameter(0, "weight", (elements,), "f32")]
        memory_check.check_cpu_memory(schedule_plan(manifest_of("relax gradients"), parameters, 2, 0))

    check(2_000_000)  # a buffer of 8 MB, and 2 ** 23 pinned bytes
    with pytest.raises(ModelError, match=r"RX0425: with offload the plan needs 25\S* MB of CPU memory"):
        check(2_100_000)


def test_the_messages_of_each_delayed_exchange_count() -> None:
    def needed(delay: int) -> int:
        manifest = manifest_of(f"relax gradients {{ compress = 4bit, delay = {delay}, compensate = none }}")
        schedule = schedule_plan(manifest, [Parameter(0, "weight", (1000,), "f32")], 2, 0)
        return sum(map(memory_check.cpu_bytes, schedule.buckets))

    assert needed(2) - needed(1) >= 4000 + 2 * 500  # a buffer, and the messages of both workers
