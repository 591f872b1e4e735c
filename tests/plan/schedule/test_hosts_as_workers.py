"""The messages of processes whose host is one worker."""

from collections import Counter

import pytest
from cases import one_in

from relaxc.plan.enums import ActionKind
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.hosts_as_workers import Placement, planned_workers, schedule_of_process
from relaxc.plan.schedule.memory_use import count_memory
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.predict.ranking import manifest_of

MODEL = [Parameter(0, "a", (700, 1000), "f32"), Parameter(1, "b", (30, 50), "f32")]


def messages(spec: str, hosts: int, per_host: int, kind: ActionKind) -> Counter[tuple[int, int, int, int, int]]:
    """Count the messages of all processes by sender, receiver, the phase in which they are sent, tag and bytes."""
    manifest, found = manifest_of(spec), Counter()
    for rank in range(hosts * per_host):
        workers = planned_workers(manifest, hosts * per_host, per_host, rank=rank)
        buckets = schedule_plan(manifest, MODEL, workers.count, workers.index).buckets
        transfers = (schedule_of_process(transfer, workers) for bucket in buckets for transfer in bucket.first_round)
        for piece in (piece for transfer in transfers for piece in transfer.pieces):
            for phase, action in ((n, a) for n, actions in enumerate(piece.phases) for a in actions if a.kind == kind):
                ends = (rank, action.peer, phase) if kind == ActionKind.SEND else (action.peer, rank, phase - 1)
                found[*ends, action.tag, piece.buffers[action.buffer]] += 1
    return found


@pytest.mark.parametrize("spec", ["compress=4bit, delay=1", "late_updates", "late_signs"])
@pytest.mark.parametrize(("hosts", "per_host"), one_in(2, [(2, 4), (2, 8), (3, 2)]))
def test_a_host_sends_the_bytes_of_one_worker(spec: str, hosts: int, per_host: int) -> None:
    def between_hosts(size: int) -> int:
        sent = messages(spec, hosts, size, ActionKind.SEND)
        assert sent == messages(spec, hosts, size, ActionKind.RECEIVE)  # in the next phase, as NCCL needs it
        return sum(bytes_ for sender, receiver, *_, bytes_ in sent.elements() if sender // size != receiver // size)

    assert between_hosts(per_host) == between_hosts(1) > 0


def test_all_messages_that_may_be_in_flight_together_have_different_tags() -> None:
    """The spec has two statements, and the first has two exchanges."""
    sent = messages('relax with late_vocabulary for "a"\nrelax with late_updates', 3, 2, ActionKind.SEND)
    assert set(Counter((sender, receiver, tag) for sender, receiver, _, tag, _ in sent.elements()).values()) == {1}


def test_the_memory_of_a_follower_includes_the_messages_that_it_encodes() -> None:
    """Among three hosts, a leader receives the results into the memory of its messages. A follower keeps both."""
    manifest = manifest_of("late_updates")
    leader, follower = (count_memory(manifest, MODEL, 3, 0, Placement.of_size(6, 2, rank)) for rank in (0, 1))
    assert leader == count_memory(manifest, MODEL, 3) and follower.in_flight > leader.in_flight
