"""The buffers of an asynchronous round that was dropped. They must live as long as its messages, and no longer."""

from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from pool import Pool
from torch.multiprocessing.reductions import StorageWeakRef
from waiting import HANG, until

from relaxc.build import native
from relaxc.comm.process_groups import make_groups
from relaxc.comm.rendezvous import rendezvous_of
from relaxc.plan.schedule.transfers import ActionKind


def start(engine: native.Engine, round: int, *actions: tuple[ActionKind, int]) -> tuple[Any, StorageWeakRef]:
    """Start a round with a message for each kind and peer. Return its job, and a reference to its last buffer."""
    buffers = [torch.zeros(100, dtype=torch.uint8) for _ in actions]
    phase = [native.Action(kind, buffer=number, peer=peer) for number, (kind, peer) in enumerate(actions)]
    job = engine.make_exchange([native.Piece(0, buffers, [phase])])
    engine.start(job, round)
    return job, StorageWeakRef(buffers[-1].untyped_storage())


def drop_a_round(rank: int, workers: int, peer_ends: bool) -> None:
    groups = make_groups(rendezvous_of(None), HANG, {"gradients": 1})
    engine = native.Engine(native.Channel(groups.by_channel["gradients"][0]), rank, workers, 0, None, Mock(), True)
    send, receive = (ActionKind.SEND, 1 - rank), (ActionKind.RECEIVE, 1 - rank)
    if rank == 0:
        job, buffer = start(engine, 0, send, receive)
    else:
        start(engine, 0, receive)
        engine.drain()
    dist.barrier()  # rank 0 has sent, so it has posted its receive
    if rank == 0:
        engine.abort(job)
        engine.drain()
        del job
        assert not buffer.expired(), "the message may still arrive"
    dist.barrier()
    if rank == 1 and peer_ends:
        engine.stop()
        groups.abort()
    elif rank == 1:
        start(engine, 0, send)
    for round in range(1, 3) if not peer_ends else ():  # the connection still works
        job, _ = start(engine, round, send, receive)
        engine.drain()
        assert engine.is_done(job)

    def is_freed() -> bool:
        engine.start(engine.make_exchange([]), 3)
        engine.drain()
        return buffer.expired()

    if rank == 0:
        until(is_freed)
    dist.barrier()
    engine.stop()


@pytest.mark.parametrize("peer_ends", [False, True])
def test_the_buffers_are_freed_when_the_message_arrives_or_its_connection_ends(pool: Pool, peer_ends: bool) -> None:
    pool.run(drop_a_round, 2, peer_ends)
