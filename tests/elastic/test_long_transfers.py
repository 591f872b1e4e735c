"""A state transfer may take longer than the timeouts, as long as it makes progress."""

import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from families import FAMILIES, join
from log_lines import logged
from pool import Pool
from ports import free_port
from waiting import until

from relaxc.comm import collectives, failure_detector
from relaxc.comm.failure_detector import Answer, FailureDetector, History, NoAnswer, Process, Tracker
from relaxc.comm.process_groups import GLOO_TIMEOUT_IN_VIEWS, CollectiveError
from relaxc.elastic import state_transfer_messages, verdicts
from relaxc.elastic.protocol import LinkReport, Member, Receiving, Record, Report, Tally, View
from relaxc.elastic.verdicts import Limits, Verdicts
from relaxc.errors import ExchangeError

LIMITS = Limits(heartbeat_timeout=10, timeout=300)
DONOR, JOINER, THIRD = (Member(name, Process(name, "host", 1), min_workers=2) for name in ("donor", "joiner", "third"))


@pytest.fixture
def clock() -> Iterator[SimpleNamespace]:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    with patch.object(verdicts, "time", clock), patch.object(failure_detector, "time", clock):
        yield clock


def test_progress_restarts_the_time_of_a_wait(clock: SimpleNamespace) -> None:
    detector = FailureDetector([DONOR.process], 0, LIMITS.heartbeat_timeout, Tracker())
    with detector.waiting(ranks=[1]) as wait:
        wait.since, clock.now = 0.0, 1000.0
        assert detector.longest_wait() == 1000
        detector.transfer_seen_at = 990.0
        assert detector.longest_wait() == 10


def test_a_full_link_that_loses_the_probes_evicts_nobody_while_the_transfer_goes_on(clock: SimpleNamespace) -> None:
    tracker, log = Tracker(), list[Record]([LinkReport("donor", ("joiner",), 0), LinkReport("joiner", ("donor",), 1)])
    log.append(LinkReport("donor", ("joiner",), 2))
    tracker[JOINER.process] = History(Answer(0, 0, True), NoAnswer.SILENT, silence=100)
    of_donor = Verdicts(DONOR, tracker, LIMITS)

    def evicts_after(seconds: float, *records: Record) -> bool:
        clock.now += seconds
        log.extend(records)
        return bool(of_donor.of_present_process(Tally(View(1, (DONOR, JOINER)), log), is_active=True))

    assert not any(evicts_after(5, Receiving("joiner", "donor")) for _ in range(200))
    assert evicts_after(11)


@pytest.mark.parametrize(("members", "is_evicted"), [((DONOR, JOINER), False), ((DONOR, JOINER, THIRD), True)])
def test_a_live_straggler_is_evicted_only_if_the_run_can_go_on(
    clock: SimpleNamespace, members: tuple[Member, ...], is_evicted: bool
) -> None:
    tracker, found = Tracker(), []
    of_waiting = Verdicts(DONOR, tracker, LIMITS)
    tally = Tally(View(1, members), [Report(member.id, 5) for member in members if member != JOINER])
    for clock.now in range(0, 2000, 100):
        tracker.update({member.process: History(Answer(5, 0, False), asked=clock.now) for member in members})
        found += of_waiting.of_present_process(tally, is_active=True)
    assert {verdict.member for verdict in found} == ({"joiner"} if is_evicted else set())


def with_a_transfer(rank: int, _workers: int, port: int, folder: Path, family: str, breaks: bool) -> list[str]:
    """Rank 1 joins. Its transfer goes on only after rank 0 has noted its progress, or it `breaks`. Return the log."""
    membership, model = join(rank, 1, port), loops.mlp()
    optimizer, plan = torch.optim.Adam(model.parameters()), loops.plan(FAMILIES[family])

    def receive_each(*arguments: Any) -> Iterator[torch.Tensor]:
        for message in collectives.receive_each(*arguments):
            yield message
            if breaks:
                raise CollectiveError("the link is down")
            until((folder / "noted").exists)

    def note_progress() -> None:
        until(lambda: membership.detector and membership.detector.transfer_seen_at > 0)
        (folder / "noted").touch()

    if rank == 0 and not breaks:
        threading.Thread(target=note_progress, daemon=True).start()
    changes = {"receive_each": receive_each, "SECONDS_BETWEEN_LINES": 0}
    with logged() as lines, patch.multiple(state_transfer_messages, **changes):
        until(lambda: rank == 0 or (folder / "began").exists())
        try:
            relaxed = plan.attach(model, optimizer, membership=membership)
        except ExchangeError as error:
            (folder / "ended").touch()
            return [str(error)]
        while not (folder / "ended").exists():
            loops.step(model, optimizer, rank, 0)
            (folder / ("ended" if rank else "began")).touch()
        gloo = relaxed._worker.connection.groups.control._get_backend(torch.device("cpu"))
        assert gloo.options._timeout == GLOO_TIMEOUT_IN_VIEWS
        relaxed.detach()
    return lines


@pytest.mark.parametrize("family", ["compressed", pytest.param("streaming", marks=pytest.mark.slow)])
def test_the_members_and_the_log_learn_of_the_progress(pool: Pool, tmp_path: Path, family: str) -> None:
    log = "\n".join(pool.run(with_a_transfer, 2, free_port(), tmp_path, family, False)[1])
    assert "receiving the state of the run from rank 0: " in log and "this worker has received " in log


@pytest.mark.slow
def test_the_error_names_a_transfer_that_keeps_breaking_off(pool: Pool, tmp_path: Path) -> None:
    [message] = pool.run(with_a_transfer, 2, free_port(), tmp_path, "compressed", True)[1]
    assert "RX0652: the state transfer to this worker has failed" in message and "the link is down" in message


def waiting_for_each_other(rank: int, workers: int, port: int) -> int:
    """Rank 0 waits in a call that rank 1 doesn't make. Return the number of the view after the next steps."""
    membership, model = join(rank, workers, port), loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(FAMILIES["exact"]).attach(model, optimizer, membership=membership)
    loops.step(model, optimizer, rank, 0)
    membership.current.timeout = 0.1
    if rank == 0:
        assert not relaxed.every(1)
    until(lambda: loops.step(model, optimizer, rank, 0) or relaxed.iterations == 2)
    view = membership.view.number
    relaxed.detach()
    return view


@pytest.mark.slow
def test_a_wait_without_a_transfer_still_times_out(pool: Pool) -> None:
    assert pool.run(waiting_for_each_other, 2, free_port()) == [2, 2]
