"""Checks that the plan's topologies suit the number of workers."""

from __future__ import annotations

from collections.abc import Iterator

from relaxc.errors import ExchangeError
from relaxc.kinds import ExchangeKind
from relaxc.manifest import BodyPlan, Manifest, ProgramPlan
from relaxc.protocol.topology.registry import changes, directed, unsupported_size
from relaxc.protocol.topology.spectrum import (
    EIGENVALUE_MARGIN,
    EIGENVALUE_TOLERANCE,
    connected,
    smallest_eigenvalue,
)
from relaxc.protocol.topology.topology import from_plain

WORKER_COUNTS = 16
"""How many numbers of workers are tried for a run whose workers come and go."""


def refuse_topologies(program: ProgramPlan, workers: int) -> None:
    """Raises ExchangeError (RX0608) if a topology does not exist for this number of workers."""
    for transfer in program.transfers:
        if transfer.exchange.topology is not None:
            topology = from_plain(transfer.exchange.topology)
            reason = unsupported_size(topology, workers)
            if reason is not None:
                raise ExchangeError("RX0608", reason, "start another number of workers, or take another topology")


def refuse_worker_counts(manifest: Manifest, least: int) -> None:
    """Raises ExchangeError (RX0370, RX0608) if the plan doesn't suit some number of workers from `least` on."""
    for workers in range(least, least + WORKER_COUNTS):
        try:
            for body in manifest.bodies:
                if body.program is not None:
                    refuse_topologies(body.program, workers)
            mixing_warnings(manifest, workers)
        except ExchangeError as error:
            raise ExchangeError(
                error.code, f"a run with min_workers = {least} may come to {workers} workers: {error.message}",
                "take a spec that suits any number of workers, such as one with topology = ring",
            ) from error  # fmt: skip


def mixing_warnings(manifest: Manifest, workers: int) -> list[str]:
    """Warn of topologies whose replicas never reach consensus. Raises ExchangeError (RX0370) if they would diverge."""
    programs = [body.program for body in manifest.bodies if body.program is not None]
    plain = [t.exchange.topology for program in programs for t in program.transfers if t.exchange.topology is not None]
    disconnected = [
        f"{topology} never connects all {workers} workers, so replicas never reach consensus"
        for topology in dict.fromkeys(map(from_plain, plain))
        if not connected(topology, workers)
    ]
    unstable = [message for body in manifest.bodies for message in _unstable_mixing(body, workers)]
    return [*disconnected, *dict.fromkeys(unstable)]


def _unstable_mixing(body: BodyPlan, workers: int) -> Iterator[str]:
    """Compares the smallest eigenvalue of a mixing matrix with the bound of the body, which holds for a symmetric
    matrix that is the same in each round. If the bound is 1, the compiler has warned already."""
    transfers = [] if body.program is None or body.min_eigenvalue == 1 or workers == 1 else body.program.transfers
    for topology in dict.fromkeys(
        from_plain(t.exchange.topology) for t in transfers if t.exchange.kind == ExchangeKind.MIX
    ):
        if changes(topology) or directed(topology):
            continue
        eigenvalue = smallest_eigenvalue(topology, workers)
        condition = f"the smallest eigenvalue of {topology} of {workers} workers is {eigenvalue:.3g}, and must be above"
        if eigenvalue < body.min_eigenvalue - EIGENVALUE_MARGIN:
            raise ExchangeError(
                "RX0370", f"{condition} {body.min_eigenvalue:.3g}: replicas would diverge",
                f"use lazy({topology}), or start another number of workers",
            )  # fmt: skip
        if eigenvalue < body.min_eigenvalue + EIGENVALUE_TOLERANCE:
            yield f"{condition} {body.min_eigenvalue:.3g}: replicas may never reach consensus; use lazy({topology})"
