"""Workers agree on the next view: a model of the protocol, with all orders of report, death and join."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field

from cases import examples
from hypothesis import given, settings
from hypothesis import strategies as st

from relaxc.runtime.detection.liveness import Process
from relaxc.runtime.membership.protocol import Join, Lost, Record, Report, Tally, next_record, next_view
from relaxc.runtime.membership.view import Member, View


def member(id: str, host: str = "h") -> Member:
    return Member(id, Process(id, host, 1))


A, B, C, D = map(member, "ABCD")


@dataclass
class Worker:
    """A simulated worker. It knows only the records that it has last read from the log."""

    member: Member
    view: View = field(default_factory=lambda: View(0))
    iteration: int | None = None
    leaves: bool = True
    trains: bool = False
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
        worker = Worker(member(next(self.ids)), self.views[max(self.views)])
        self.workers[worker.member.id] = worker
        self.alive.add(worker.member.id)

    def read(self, worker: Worker) -> None:
        worker.records = list(self.logs[worker.view.number])

    def act(self, worker: Worker, wrongly_silent: str | None = None) -> bool:
        """Run one protocol step of a worker on the records that it last read. Return whether anything changed."""
        view = next_view(worker.view, worker.records, self.min_workers)
        if view is not None:
            assert self.views.setdefault(view.number, view) == view  # one view for each number
            self.check(view)
            self.logs.setdefault(view.number, [])
            worker.view, worker.leaves, worker.trains = view, False, False
            self.read(worker)
            return True
        tally = Tally(worker.view, worker.records)
        id = worker.member.id
        if worker.trains and not tally.has_ended:
            return False
        lost = {other: "ended" for other in tally.processes if other not in self.alive}
        if wrongly_silent not in {None, id} and worker.view.rank(id) is not None:
            lost[wrongly_silent] = "silent"
        is_member = worker.view.rank(id) is not None and id not in tally.reports
        if not worker.leaves and is_member and tally.obstacle(self.min_workers) is None:
            worker.trains, worker.iteration = True, worker.view.iteration  # workers without the state receive it
            return True
        record = next_record(
            worker.member, worker.iteration, tally, lost, leaves=worker.leaves, run_iteration=self.run_iteration
        )
        if record is None:
            return False
        self.logs[worker.view.number].append(record)
        return True

    def check(self, view: View) -> None:
        before = self.views[view.number - 1]
        assert len(view.members) >= self.min_workers
        survivors = [m for m in before.members if m in view.members]
        assert survivors == [m for m in view.members if m in survivors]  # they keep their order
        assert view.iteration >= before.iteration

    def train(self, worker: Worker) -> None:
        """One iteration, which needs all members of the view."""
        view = worker.view
        if worker.trains and all(m.id in self.alive and self.workers[m.id].trains for m in view.members):
            worker.iteration = max(worker.iteration or 0, view.iteration) + 1
            self.run_iteration = max(self.run_iteration, worker.iteration)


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


@settings(max_examples=examples(1000), deadline=None)
@given(st.data(), st.integers(1, 3))
def test_all_workers_that_live_end_in_one_view(data: st.DataObject, min_workers: int) -> None:
    run = Run(min_workers)
    for _ in range(3):
        run.start()
    for event in data.draw(st.lists(EVENTS, max_size=60)):
        disturb(run, event, data)
    has_state = any(run.workers[id].iteration is not None for id in run.alive)
    for _ in range(60):  # nothing fails any more
        for id in sorted(run.alive):
            run.read(run.workers[id])
            run.act(run.workers[id])
    last = run.views[max(run.views)]
    if has_state or not run.run_iteration:
        assert {m.id for m in last.members} == run.alive
        assert all(run.workers[id].trains and run.workers[id].view == last for id in run.alive)
    else:
        assert not any(run.workers[id].trains for id in run.alive)  # the state is lost, so no worker may train


@given(st.permutations([Report("A", 5), Report("B", 4), Join(C, 9), Lost("B", "A", "ended"), Join(D)]))
def test_later_records_do_not_change_a_view(records: list[Record]) -> None:
    view = View(1, (A, B), 0)
    results = [next_view(view, records[:n], 1) for n in range(len(records) + 1)]
    determined = [result for result in results if result is not None]
    assert determined and len(set(map(repr, determined))) == 1


def test_members_of_a_host_have_adjacent_ranks_and_survivors_keep_their_order() -> None:
    a, b, c, d = member("a", "h1"), member("b", "h2"), member("c", "h1"), member("d", "h3")
    view = next_view(View(3, (b, d, a), 7), [Join(c), Report("a", 8), Report("d", 7), Report("b", 8)], 2)
    assert view == View(4, (b, d, a, c), 8)


def test_two_workers_that_fail_at_once_are_left_out_of_one_view() -> None:
    records = [Report("A", 5), Lost("C", "A", "ended"), Lost("D", "A", "ended"), Report("B", 5)]
    assert next_view(View(1, (A, B, C, D), 0), records, 2) == View(2, (A, B), 5)


def test_an_excluded_worker_excludes_nobody() -> None:
    records = [Lost("C", "A", "silent"), Lost("A", "C", "silent"), Report("C", 5), Report("A", 5), Report("B", 5)]
    assert next_view(View(1, (A, B, C), 0), records, 1) == View(2, (A, B), 5)


def test_a_worker_that_was_excluded_for_a_while_joins_again_if_too_few_are_left() -> None:
    records = [Lost("B", "A", "silent"), Report("A", 5)]
    assert next_view(View(1, (A, B), 0), records, 2) is None
    record = next_record(B, 4, Tally(View(1, (A, B), 0), records), {}, leaves=True)
    assert next_view(View(1, (A, B), 0), [*records, record], 2) == View(2, (A, B), 5)


def test_new_processes_do_not_begin_a_run_anew_that_has_made_progress() -> None:
    lost = [Lost("A", "C", "ended"), Lost("B", "C", "ended")]
    view = View(1, (A, B), 0)
    assert next_view(view, [Join(C, None, 100), *lost, Join(D, None, 100)], 1) is None
    checkpoint = next_view(view, [Join(C, None, 100), *lost, Join(D, 80, 100)], 1)
    assert checkpoint == View(2, (C, D), 80)
    assert next_view(view, [Join(C, None, 0), *lost], 1) == View(2, (C,), 0)  # it had done nothing yet


def test_an_excluded_worker_does_not_report_others_again_and_again() -> None:
    tally = Tally(View(1, (A, B, C), 0), [Lost("C", "A", "silent")])
    assert next_record(C, 4, tally, {"A": "silent"}, leaves=True) == Join(C, 4)
