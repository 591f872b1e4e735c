"""Conditions for exchanging messages in groups without tags, as NCCL does.

All workers have the same pieces and phases. The messages that are sent in a phase are received in the next one, in the
same order between two workers.
"""

from collections import defaultdict
from collections.abc import Sequence

import pytest
from cases import one_in
from sample_plans import manifest_of

from relaxc.base.resources import folder
from relaxc.plan.manifest import Manifest, TransferPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.plan.schedule.routes import PeerSchedule
from relaxc.plan.schedule.transfers import Piece, schedule_transfer
from relaxc.plan.topology.registry import unsupported_size
from relaxc.plan.topology.topology import from_plain

SPECS = sorted(path.stem for path in folder("specs").glob("*.relax"))
PARAMETERS = [
    Parameter(0, "a.weight", (130, 70), "f32"),
    Parameter(1, "a.bias", (70,), "f32"),
    Parameter(2, "b", (), "f32"),
]
WORKERS = (2, 3, 4, 8)
ROUNDS = 6
Groups = dict[tuple[int, int, int, int], list[tuple[int, int]]]
"""The sizes and tags of messages by piece, phase, sender and receiver, in order."""


def messages(pieces: Sequence[Piece], rank: int, sent: Groups, received: Groups) -> list[int]:
    for number, piece in enumerate(pieces):
        for phase, actions in enumerate(piece.phases):
            for action in actions:
                message = piece.buffers[action.buffer], action.tag
                if action.kind == "send":
                    sent[number, phase, rank, action.peer].append(message)
                if action.kind == "receive":
                    received[number, phase - 1, action.peer, rank].append(message)
    return [len(piece.phases) for piece in pieces]


def agree(world: Sequence[Sequence[Piece]]) -> int:
    sent, received = defaultdict(list), defaultdict(list)
    shapes = [messages(pieces, rank, sent, received) for rank, pieces in enumerate(world)]
    assert all(shape == shapes[0] for shape in shapes)
    assert sent == received
    return len(sent)


def transfer_pieces(manifest: Manifest, transfer: TransferPlan, workers: int, rank: int, round: int) -> Sequence[Piece]:
    peers = PeerSchedule(transfer.exchange, workers, rank, manifest.seed).peers_at(round)
    return schedule_transfer(
        transfer, PARAMETERS, 0, workers, rank, manifest.piece_bytes, targets=peers.send_to,
        sources=peers.receive_from,
    ).pieces  # fmt: skip


@pytest.mark.parametrize("name", one_in(5, SPECS))
def test_groups_of_messages_agree(name: str) -> None:
    manifest = manifest_of(name)
    transfers = [t for b in manifest.bodies if b.program is not None for t in b.program.transfers if not t.asynchronous]
    for workers in WORKERS:
        agree([[*schedule_plan(manifest, PARAMETERS, workers, rank).pieces] for rank in range(workers)])
        for transfer in transfers:
            topology = transfer.exchange.topology
            if topology is not None and unsupported_size(from_plain(topology), workers) is not None:
                continue
            for round_ in range(ROUNDS):
                agree([transfer_pieces(manifest, transfer, workers, rank, round_) for rank in range(workers)])


@pytest.mark.parametrize("route", ["all", "gather"])
def test_groups_of_messages_agree_on_each_route(route: str) -> None:
    manifest = manifest_of(f"relax gradients {{ compress = 8bit, route = {route} }}")
    assert agree([[*schedule_plan(manifest, PARAMETERS, 12, rank).pieces] for rank in range(12)])
