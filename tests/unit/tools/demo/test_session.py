"""A failed worker ends the demo, and the error shows the last lines of its output."""

import sys

import pytest

from relaxc.tools.demo import session
from relaxc.tools.demo.events import Preparing, Settings, quick, to_line
from relaxc.tools.hosts.hosts import loopback_hosts

SPEAKS = f"print('noise'); print({to_line(Preparing('x'))!r}, flush=True); "
HANGS = "import time; time.sleep(600)"


def outcome(*programs: str) -> list[object]:
    with loopback_hosts(len(programs)) as hosts:
        workers = [
            session.start_worker(hosts, rank, 1, [sys.executable, "-c", text]) for rank, text in enumerate(programs)
        ]
        return list(session.events(workers))


def test_events_are_read_until_all_workers_have_ended() -> None:
    assert outcome(SPEAKS, "pass") == [Preparing("x")]


def test_a_worker_fails_while_another_waits() -> None:
    with pytest.raises(session.WorkerFailed, match="worker 1 ended with exit status 3; its last lines:\nlast words"):
        outcome(SPEAKS + HANGS, "import sys; print('last words', file=sys.stderr); sys.exit(3)")


def test_a_killed_worker_is_reported_as_the_cause() -> None:
    killed = "import os; os.kill(os.getpid(), 9)"
    with pytest.raises(session.WorkerFailed, match="worker 1 was ended by signal 9"):
        outcome(SPEAKS + HANGS, killed, HANGS)


def test_only_the_last_lines_are_reported() -> None:
    with pytest.raises(session.WorkerFailed) as raised:
        outcome("import sys; [print(i, file=sys.stderr) for i in range(100)]; sys.exit(1)")
    assert str(raised.value).splitlines()[1:] == [str(i) for i in range(100 - session.LAST_LINES, 100)]


def test_a_silent_worker_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SILENCE", 0.5)
    monkeypatch.setattr(session, "PREPARATION", 0.5)
    with pytest.raises(session.WorkerFailed, match="worker 0 has printed nothing for"):
        outcome(HANGS)


def test_settings_survive_the_command_line() -> None:
    assert Settings.from_json(quick(8).to_json()) == quick(8)


def test_the_learning_rate_warms_up_and_decays_to_its_floor() -> None:
    settings = Settings(steps=100, warmup=10, floor=0.2)
    assert settings.rate_at(0) == pytest.approx(0.1)
    assert settings.rate_at(50) == pytest.approx(0.6)
    assert settings.rate_at(100) == settings.rate_at(130) == pytest.approx(0.2)
