"""The device clock reads times only after synchronizing. The tests use fake CUDA events."""

from __future__ import annotations

from typing import ClassVar

import pytest
import torch

from relaxc.planner.profile.clock import DeviceClock, HostClock, clock_of

DEVICE = torch.device("cuda", 0)


class Event:
    """A fake CUDA event that records its position in the stream. Its time can be read only after synchronizing."""

    done: ClassVar[list[str]] = []
    count = 0

    def __init__(self, enable_timing: bool = False) -> None:
        assert enable_timing

    def record(self, stream: str) -> None:
        Event.count += 1
        self.at, self.stream = Event.count, stream

    def elapsed_time(self, end: Event) -> float:
        assert Event.done and self.stream == end.stream == "stream of cuda:0"
        return 1000.0 * (end.at - self.at)


def test_device_times_are_read_after_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "Event", Event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: f"stream of {device}")
    monkeypatch.setattr(torch.cuda, "synchronize", lambda device: Event.done.append(str(device)))
    clock = DeviceClock(DEVICE)
    with clock.running():
        first, _, last = clock.mark(), clock.mark(), clock.mark()
        assert Event.done == []
    assert Event.done == ["cuda:0"] and clock.between(first, last) == 2.0


def test_clock_of() -> None:
    assert isinstance(clock_of(DEVICE), DeviceClock) and isinstance(clock_of(torch.device("cpu")), HostClock)
    clock = HostClock()
    assert clock.between(clock.mark(), clock.mark()) >= 0
