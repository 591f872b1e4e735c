"""Workers agree on the next view: a model of the protocol, with all orders of report, death and join."""

import itertools
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec
import pytest
from cases import examples
from hypothesis import given, settings
from hypothesis import strategies as st

from relaxc.comm.failure_detector import Process
from relaxc.elastic.protocol import (
    LEFT,
    Application,
    Done,
    Join,
    Leave,
    LinkReport,
    Lost,
    Member,
    Origin,
    Record,
    Report,
    Tally,
    View,
    preferred_view,
)
from relaxc.elastic.store import parse_log


def member(id: str, host: str = "h", min_workers: int = 1, signature_hash: str = "") -> Member:
    return Member(id, Process(id, host, 1), min_workers=min_workers, signature_hash=signature_hash)


def next_members(members: Iterable[Member], records: list[Record]) -> str | None:
    """The ids in the view that follows a view of `members`."""
    view = Tally(View(1, tuple(members)), records).next_view
    return view and "".join(each.id for each in view.members)


A, B, C, D = map(member, "ABCD")


@dataclass
class Worker:
    """A simulated worker. It knows only the records that it has last read from the log."""

    member: Member
    view: View
    iteration: int | None = None
    entered: int = 0
    """The number of the last view in which it has trained."""
    records: list[Record] = field(default_factory=list)


class Run:
    """A run whose workers read and write at any time, in any order."""

    def __init__(self, min_workers: int) -> None:
        self.min_workers, self.logs = min_workers, {0: []}
        self.workers: dict[str, Worker] = {}
        self.alive: set[str] = set()
        self.views: dict[int, View] = {0: View(0)}
        self.run_iteration = 0
        self.ids = map(str, itertools.count())

    def start(self) -> None:
        worker = Worker(member(next(self.ids), min_workers=self.min_workers), self.views[max(self.views)])
        self.workers[worker.member.id] = worker
        self.alive.add(worker.member.id)

    def read(self, worker: Worker) -> None:
        worker.records = list(self.logs[worker.view.number])

    def act(self, worker: Worker, wrongly_silent: str | None = None) -> None:
        """Run one step of a worker on the records that it last read."""
        tally, id, log = Tally(worker.view, worker.records), worker.member.id, self.logs[worker.view.number]
        if (view := tally.next_view) is not None:
            assert self.views.setdefault(view.number, view) == view  # one view for each number
            self.check(view)
            self.logs.setdefault(view.number, [])
            worker.view, worker.records = view, []
            if view.rank(id) is not None:  # workers without the state receive it
                worker.entered, worker.iteration = view.number, view.iteration
        elif id not in tally.present:
            log += [Application(worker.member), Join(worker.member, worker.iteration, self.run_iteration)]
        else:
            lost = [other for other in tally.present if other not in self.alive or id != other == wrongly_silent]
            log += [Lost(other, id, "silent") for other in lost]
            if tally.has_ended and id not in tally.reports:
                log.append(Report(id, worker.iteration))

    def check(self, view: View) -> None:
        before = self.views[view.number - 1]
        assert len(view.members) >= self.min_workers
        survivors = [m for m in before.members if m in view.members]
        assert survivors == [m for m in view.members if m in survivors]  # they keep their order

    def train(self, worker: Worker) -> None:
        """One iteration, which needs all members of the view."""
        view = worker.view
        if view.members and all(m.id in self.alive and self.workers[m.id].entered == view.number for m in view.members):
            for each in view.members:
                self.workers[each.id].iteration = self.run_iteration = view.iteration + 1


EVENTS = st.sampled_from(["read", "act", "read", "act", "train", "kill", "start", "silent"])


def disturb(run: Run, event: str, data: st.DataObject) -> None:
    """Let a worker do something, fail or start."""
    if event == "start" and len(run.workers) < 8:
        run.start()
    id = data.draw(st.sampled_from(sorted(run.alive)))
    worker = run.workers[id]
    match event:
        case "kill" if len(run.alive) > run.min_workers:
            run.alive.remove(id)
        case "read":
            run.read(worker)
        case "act":
            run.act(worker)
        case "silent":
            run.act(worker, data.draw(st.sampled_from(sorted(run.alive))))
        case "train":
            run.train(worker)


@settings(max_examples=examples(500))
@given(st.data(), st.integers(1, 3))
def test_all_workers_that_live_end_in_one_view(data: st.DataObject, min_workers: int) -> None:
    run = Run(min_workers)
    for _ in range(3):
        run.start()
    for event in data.draw(st.lists(EVENTS, max_size=60)):
        disturb(run, event, data)
    for _ in range(30):  # nothing fails any more
        for id in sorted(run.alive):
            run.read(run.workers[id])
            run.act(run.workers[id])
    last = run.views[max(run.views)]
    assert {m.id for m in last.members} == run.alive
    assert all(run.workers[id].entered == last.number for id in run.alive)


@given(st.permutations([Report("A", 5), Report("B", 4), Join(C, 9), Lost("B", "A", "ended"), Join(D)]))
def test_later_records_do_not_change_a_view(records: list[Record]) -> None:
    determined = {next_members([A, B], records[:n]) for n in range(len(records) + 1)} - {None}
    assert len(determined) == 1


def test_members_of_a_host_have_adjacent_ranks_and_survivors_keep_their_order() -> None:
    a, b, c, d = member("a", "h1"), member("b", "h2"), member("c", "h1"), member("d", "h3")
    tally = Tally(View(3, (b, d, a), 7, "run"), [Join(c), Report("a", 8), Report("d", 7), Report("b", 8)])
    assert tally.next_view == View(4, (b, d, a, c), 8, "run")


def test_two_workers_that_fail_at_once_are_left_out_of_one_view() -> None:
    records = [Report("A", 5), Lost("C", "A", "ended"), Lost("D", "A", "ended"), Report("B", 5)]
    assert next_members([A, B, C, D], records) == "AB"


def test_an_excluded_worker_excludes_nobody() -> None:
    records = [Lost("C", "A", "silent"), Lost("A", "C", "silent"), Report("C", 5), Report("A", 5), Report("B", 5)]
    assert next_members([A, B, C], records) == "AB"


def test_a_worker_that_was_excluded_for_a_while_joins_again_if_too_few_are_left() -> None:
    a, b = (member(id, min_workers=2) for id in "ab")
    records = [Lost("b", "a", "silent"), Report("a", 5)]
    assert next_members([a, b], records) is None
    assert next_members([a, b], [*records, Application(b), Join(b, 4)]) == "ab"


def test_new_processes_do_not_begin_a_run_anew_that_has_made_progress() -> None:
    lost = [Application(C), Lost("A", "C", "ended"), Lost("B", "C", "ended")]
    without = Tally(View(1, (A, B), 0, "A"), [*lost, Join(C, None, 100)]).next_view
    assert without == View(2, (C,), 0, "A", lost_iterations=100)
    assert Tally(without, [Join(D), Report("C", 0)]).next_view == View(3, (C, D), 0, "A", lost_iterations=100)
    assert Tally(without, [Join(A, 80), Report("C", 0)]).next_view == View(3, (C, A), 80, "A")
    assert Tally(View(1, (A, B), 0, "A"), [*lost, Join(C)]).next_view == View(2, (C,), 0, "A")  # it had done nothing


def test_an_application_and_its_refusal_do_not_end_a_view() -> None:
    tally = Tally(View(1, (A, B)), [Application(C), LinkReport("A", ("C",), 1)])
    assert (tally.owes_link_report("A"), tally.owes_link_report("B"), tally.worst_connected()) == (False, True, None)
    tally.add(Lost("C", "A", "unreachable"))
    assert not tally.has_ended and tally.refused == {"C": (C, "unreachable")}


def test_a_process_that_differs_never_becomes_a_member() -> None:
    odd, a, b = (
        member("odd", min_workers=2, signature_hash="other"),
        member("a", min_workers=2),
        member("b", min_workers=2),
    )
    assert Tally(View(0), [Join(odd), Join(a), Join(b)]).next_view == View(1, (a, b), 0, "a")
    assert not Tally(View(1, (a, b)), [Join(odd)]).has_ended


@pytest.mark.parametrize(
    ("unreached", "excluded"),
    [
        ({"A": "BCD", "B": "A", "C": "A", "D": "A"}, "A"),  # it is cut off, and has accused the others first
        ({"A": "C", "C": "A"}, "C"),
        ({"A": "", "C": "A"}, "A"),  # its firewall lets no connection in
        ({"A": "CD", "B": "CD", "C": "AB", "D": "AB"}, "DC"),
        ({"A": "BC", "B": "A", "C": "A", "D": ""}, "A"),
    ],
)
def test_broken_links_exclude_as_few_workers_as_possible(unreached: dict[str, str], excluded: str) -> None:
    tally = Tally(View(1, (A, B, C, D)))
    for id, others in [*unreached.items()] * 2:
        tally.add(LinkReport(id, tuple(others), tally.count))
    while worst := tally.worst_connected():
        tally.add(Lost(worst[0], worst[0], "no link"))
    assert "".join(tally.lost) == excluded


def test_links_decide_nothing_while_an_unreached_worker_may_be_stopped() -> None:
    assert Tally(View(1, (A, B)), [LinkReport("B", ("A",), 0)]).worst_connected() is None


def test_a_leaver_stays_only_for_a_member_that_lacks_its_last_iteration() -> None:
    going_on = Tally(View(1, (A, B)), [Leave("A", 5), Report("B", 5)])
    assert going_on.lost == {"A": LEFT} and going_on.next_view == View(2, (B,), 5, "B")
    assert next_members([A, B], [Leave("A", 5), Done("A"), Report("B", 4)]) is None
    assert next_members([A, B], [Leave("A", 5), Done("A"), Report("B", 4), Report("A", 5)]) == "AB"


def test_a_run_is_finished_when_all_remaining_members_have_detached() -> None:
    assert Tally(View(1, (A, B)), [Done("A"), Lost("B", "A", "ended"), Lost("A", "A", LEFT), Join(C, 9)]).is_finished
    assert not Tally(View(1, (A, B)), [Leave("A", 5), Leave("B", 5), Lost("A", "A", LEFT)]).is_finished  # SIGTERM


def test_the_highest_view_of_a_run_wins_and_of_two_runs_the_one_that_is_further_on() -> None:
    old, newer, other = View(3, (A,), 10, "old"), View(4, (B,), 20, "old"), View(5, (C,), 2, "new")
    assert preferred_view(old, newer, 99, 0) == preferred_view(newer, old, 0, 0) == newer
    assert preferred_view(old, View(0), 10, 0) == preferred_view(View(0), old, 0, 0) == old
    assert preferred_view(old, other, 50, 7) == View(6, (A,), 50, "old")
    assert preferred_view(other, old, 7, 50) == old


def test_malformed_lines_of_a_log_are_skipped() -> None:
    good = msgspec.json.encode(Report("A", 5))
    text = b"\n".join([b'{"type":"Unknown"}', good, b'{"type":"Lo', b"", b"\xff", b'{"type":"Done","member":1}', good])
    assert parse_log(text) == ([Report("A", 5)] * 2, 4)


@pytest.mark.parametrize(
    ("reached", "loaded", "is_foreign"),
    [
        (7, Origin("other", 20, True), True),
        (7, Origin("other", 5, True), True),
        (7, Origin("live", 20, True), False),
        (7, Origin("drawn", 20), True),
        (7, Origin("drawn", 5), False),
        (0, Origin("other", 20, True), False),
    ],
)
def test_a_run_adopts_a_foreign_checkpoint_only_at_step_0(reached: int, loaded: Origin, is_foreign: bool) -> None:
    joiner, live = Member("B", B.process, origin=loaded), View(1, (A,), origin=Origin("live"))
    view = Tally(live, [Join(joiner, loaded.iteration), Report("A", reached)]).next_view
    assert view is not None and view.foreign == ("B",) * is_foreign
    assert view.origin == (live.origin if reached else loaded)


def test_a_foreign_checkpoint_does_not_stand_in_for_lost_weights() -> None:
    joiner = Member("B", B.process, origin=Origin("other", 20, True))
    view = Tally(View(1, (A,), origin=Origin("live")), [Join(joiner, 20, 7), Lost("A", "B", "")]).next_view
    assert view is not None and (view.foreign, view.lost_iterations) == (("B",), 7)


@pytest.mark.parametrize("loaded", [Origin("drawn", 5, is_non_elastic=True), Origin("drawn", 20)])
def test_the_first_checkpoint_of_a_run_or_bare_weights_restore_its_lost_weights(loaded: Origin) -> None:
    records = [Join(Member("B", B.process, origin=loaded), loaded.iteration, 7), Lost("A", "B", "")]
    view = Tally(View(1, (A,), origin=Origin("live", 5)), records).next_view
    assert view is not None and (view.foreign, view.lost_iterations) == ((), 0)
