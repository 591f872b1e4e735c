"""Hashes a worker's messages, so that the workers can compare all their messages by one number each.

The sender and the receiver of a message compute the same hash. The sender adds it to its *balance*, and the receiver
subtracts it. So the balances of all workers add up to 0 if each worker expects exactly what its peers send.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from relaxc.plan.enums import ActionKind
from relaxc.plan.schedule.plan_schedule import Schedule
from relaxc.worker.setup.signature import hash_of

MODULUS = 1 << 64


class MessageHashes(NamedTuple):
    """By peer, a hash of the messages that a worker sends to this peer, and of those that it receives from it."""

    sent: dict[int, int]
    received: dict[int, int]

    @property
    def balance(self) -> int:
        return (sum(self.sent.values()) - sum(self.received.values())) % MODULUS


def hash_messages(schedule: Schedule) -> MessageHashes:
    """Hash the tags and the sizes of the messages of a schedule, for each peer and each direction."""
    sent: dict[int, list[tuple[int, int]]] = defaultdict(list)
    received: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for piece in schedule.pieces:
        for action in (action for phase in piece.phases for action in phase):
            if action.kind in (ActionKind.SEND, ActionKind.RECEIVE):
                by_peer = sent if action.kind == ActionKind.SEND else received
                by_peer[action.peer].append((action.tag, piece.buffers[action.buffer]))
    return MessageHashes(
        {peer: _hash(schedule.rank, peer, messages) for peer, messages in sent.items()},
        {peer: _hash(peer, schedule.rank, messages) for peer, messages in received.items()},
    )


def _hash(sender: int, receiver: int, messages: list[tuple[int, int]]) -> int:
    # The messages are sorted, since two workers may send and receive in different orders.
    return int(hash_of({"messages": str((sender, receiver, sorted(messages)))}), 16)


def unequal_pairs(of_workers: Sequence[MessageHashes]) -> Iterator[tuple[int, int]]:
    """Yield each sender and receiver whose hashes for the messages between them differ."""
    for (sender, of_sender), (receiver, of_receiver) in product(enumerate(of_workers), repeat=2):
        if of_sender.sent.get(receiver) != of_receiver.received.get(sender):
            yield sender, receiver
