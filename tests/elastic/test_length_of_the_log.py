"""The log of a view stays short, since each member reads all of it in each poll."""

import time
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock, patch

import families
import pytest
from pool import Pool
from ports import free_port
from waiting import until

from relaxc.comm.failure_detector import Answer, History, NoAnswer, Process, Tracker
from relaxc.elastic.protocol import LinkReport, Member, Receiving, Record, Tally, View
from relaxc.elastic.verdicts import Limits, Verdicts
from relaxc.elastic.watcher import Watcher

LIMITS = Limits(heartbeat_timeout=10, timeout=300)
FIRST, SECOND = (Member(name, Process(name, "host", 1)) for name in ("first", "second"))
VIEW = View(1, (FIRST, SECOND))
MANY = 300


@pytest.mark.parametrize(
    ("no_answer", "silence", "is_reported"),
    [(NoAnswer.SILENT, 0, False), (NoAnswer.SILENT, 2, False), (NoAnswer.SILENT, 3, True), (NoAnswer.REFUSED, 0, True)],
)
def test_only_a_refusal_or_a_lasting_silence_adds_a_record(
    no_answer: NoAnswer, silence: int, is_reported: bool
) -> None:
    tracker = Tracker()
    tracker[SECOND.process] = History(Answer(0, 0, False), no_answer, silence=silence)
    assert Verdicts(FIRST, tracker, LIMITS).links(Tally(VIEW)) == [LinkReport("first", ("second",), 0)] * is_reported


def ends_view(record: Record, count: int, seconds_since_transfer: float) -> bool:
    store = Mock()
    current = Mock(view=VIEW, timeout=0, has_ended=False, connection=store.shared, begun=1)
    current.last_exchange = current.last_iteration = inf
    detector = SimpleNamespace(rank=0, transfer_seen_at=time.monotonic() - seconds_since_transfer)
    with patch("relaxc.elastic.watcher.Poller"):
        Watcher(store, Mock(), LIMITS)._update(current, detector, Tally(VIEW, [record] * count))
    return current.has_ended


def test_a_long_log_ends_the_view_but_not_during_a_state_transfer() -> None:
    report = LinkReport("first", (), 0)
    assert ends_view(report, MANY, inf) and not ends_view(report, 100, inf)
    assert not ends_view(report, MANY, seconds_since_transfer=0)


def test_the_records_of_a_state_transfer_do_not_count() -> None:
    assert not ends_view(Receiving("second", "first"), MANY, inf)


def train_beyond_a_long_log(rank: int, workers: int, family: str, port: int) -> tuple[int, int]:
    membership = families.join(rank, workers, port)
    training = families.Training(family, membership)
    training.step(0)
    view = membership.view
    if rank == 0:
        membership.watcher.store.append(view.number, [LinkReport(view.members[0].id, (), 0)] * MANY)
    until(lambda: training.step(0) or membership.view.number > view.number)
    found = membership.view.number - view.number, membership.workers
    training.relaxed.detach()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("family", families.FAMILIES)
def test_all_members_go_on_in_the_next_view(pool: Pool, family: str) -> None:
    assert pool.run(train_beyond_a_long_log, 2, family, free_port()) == [(1, 2)] * 2
