"""The bytes that a worker sends in an average iteration of a long run."""

from __future__ import annotations

from relaxc.kinds import ControlKind
from relaxc.manifest import ProgramPlan, predicates_of
from relaxc.protocol.scalar_expressions import evaluate
from relaxc.schedule.peers import PeerSchedule
from relaxc.schedule.plan_schedule import Schedule


def mean_bytes(schedule: Schedule) -> tuple[float, bool]:
    """Return the bytes on the link for each iteration after a warm-up, and whether they are only an upper limit.

    They are a limit if only a run can tell how often an exchange starts: it is asynchronous, or its period changes.
    """
    total, is_limit = float(schedule.sent_bytes), False
    for bucket in schedule.program_buckets:
        shares, has_changing_period = _block_shares(bucket.program, schedule.workers)
        for number, transfer in enumerate(bucket.program.transfers):
            first = bucket.first_round[number]
            peers = PeerSchedule(transfer.exchange, schedule.workers, schedule.rank, seed=0)
            if peers.candidates and (pair := peers.peers_among(0, peers.candidates[:1])):  # ready_pairs meets one
                first = bucket.schedule(number, pair)
            total += shares[transfer.block] * first.sent_bytes
            is_limit |= has_changing_period or transfer.asynchronous
    return total, is_limit


def _block_shares(program: ProgramPlan, workers: int) -> tuple[dict[int, float], bool]:
    """Return the share of the iterations in which each block runs, and whether some period changes.

    A period that changes counts as 1.
    """
    predicates = predicates_of(program.control)
    shares, has_changing_period = {0: 1.0}, False
    for step in predicates:
        share = shares[0 if step.parent < 0 else predicates[step.parent].block]
        if step.kind == ControlKind.PHASE and step.end is not None:
            share = 0.0
        elif step.kind == ControlKind.EVERY:
            try:
                share /= max(1.0, evaluate(step.value, {"workers": float(workers)}))
            except KeyError:  # the period reads a state or the iteration
                has_changing_period = True
        shares[step.block] = share
    return shares, has_changing_period
