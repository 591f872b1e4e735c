"""Checks that the weights, states and settings that a plan keeps equal on all workers are equal."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import torch
import torch.distributed as dist

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import checksums, combined
from relaxc.runtime.execution.optimizer_programs import OptimizerPrograms
from relaxc.runtime.model.optimizer_groups import optimizer_settings
from relaxc.runtime.setup.arguments import AttachOptions
from relaxc.runtime.state.replica_values import majority, replicated_values

CHECKSUM_TAG = 16
"""No other message of the group `control` has this tag."""


@dataclass
class PendingComparison:
    """Checksums that are in flight."""

    moment: str
    """When they were computed, for messages."""
    facts: dict[str, list[str]]
    """The values from which this worker's checksum was computed, by their kind."""
    totals: torch.Tensor
    """i64[workers, 1]: the checksum of each worker."""
    messages: list[dist.Work]
    remaining: int = 0
    """The iterations until the comparison."""


class EqualReplicas:
    """Sends a checksum to all other workers every `check_every` iterations, in the next iteration with an exchange.

    The checksums are compared when the result of that exchange is due, so the check adds no wait for a slow worker.
    With a membership, a worker in the minority ends the view, and so gets the majority's state.
    """

    def __init__(
        self, optimizers: Sequence[torch.optim.Optimizer], options: AttachOptions, scheduled: ScheduledPlan,
        connection: Connection,
    ) -> None:  # fmt: skip
        self._optimizers = optimizers if scheduled.weights_with("replicated") else ()
        self._groups, self._failures = connection.groups, connection.failures
        self._reducer, self._programs = connection.reducer, connection.programs
        self._values = partial(replicated_values, scheduled, connection)
        self._names = list(self._values())
        self._exchanges_gradients = scheduled.manifest.exchanges_gradients
        is_synchronous = not self._programs or self._exchanges_gradients or self._programs.is_synchronous
        self._period = options.check_every if is_synchronous and self._groups.workers > 1 else 0
        self._delay = max(0, *(body.staleness for body in scheduled.manifest.bodies))
        self._has_membership = options.membership is not None
        self._interval = None if self._has_membership else 0
        """`iteration // check_every` at the last checksum. With a membership it is None until the view's first
        exchange, because a worker that joins may skip the iterations before that exchange."""
        self._exchanged_in: int | None = None
        """The number of the current iteration, if it has started an exchange."""
        self._pending: PendingComparison | None = None
        self.was_loaded = False
        self.is_outvoted = False

    def compare_after_load(self) -> None:
        """Compare the replicas after a load. It waits for a training forward, since loads may come in any order."""
        if self.was_loaded:
            self.was_loaded = False
            self.compare_now("after a checkpoint was loaded")

    def note_exchange(self, programs: OptimizerPrograms | None) -> None:
        """Called in each step that is made or skipped, with the programs of its optimizer."""
        if self._exchanges_gradients:
            self._exchanged_in = self._reducer.iterations
        elif programs is not None and any(group.starts_exchange for group in programs.lockstep_groups):
            self._exchanged_in = programs.t + 1

    def end_iteration(self, complete: Callable[[], None], is_uneven: bool) -> None:
        """Send or compare the checksums if they are due. `complete` completes the weights.

        Nothing is sent while the loops are uneven, within join(): a worker without batches makes no steps.

        Raises ExchangeError (RX0605) if the replicas of a run without a membership differ.
        """
        iteration, self._exchanged_in = self._exchanged_in, None
        is_enabled = bool(self._period and self._names)
        if is_enabled and iteration is not None and not is_uneven:
            before, self._interval = self._interval, iteration // self._period
            if before not in (None, self._interval):
                self.finish()
                complete()
                self._send(f"after iteration {iteration}", iteration, self._delay)
        if self._pending is not None:
            self._pending.remaining -= 1
            if self._pending.remaining < 0:
                self.finish()

    def compare_now(self, moment: str) -> None:
        """Compare the replicas and the numbers of their iterations, between two iterations. Collective."""
        if self._period:
            groups = () if self._exchanges_gradients else self._programs.lockstep_groups
            iteration = groups[0].t if groups else self._reducer.iterations
            self._interval = iteration // self._period
            self.finish()
            self._send(moment, iteration, 0)
            self.finish()

    def _send(self, moment: str, iteration: int, delay: int) -> None:
        """Start to exchange the checksums."""
        groups = self._groups
        if self._failures.view_ended:
            return
        facts = {
            "iteration": [f"iteration {iteration}"],
            "settings": optimizer_settings(self._optimizers),
            "values": list(map(str, checksums(list(self._values().values())).tolist())),
        }
        totals = torch.full((groups.workers, 1), combined([facts]), dtype=torch.int64, device="cpu")
        with self._failures.collective(iteration=lambda: iteration - 1, reraise=True):
            messages = groups.start_gather(totals, CHECKSUM_TAG)
        self._pending = PendingComparison(moment, facts, totals, messages, delay)

    def finish(self) -> None:
        """Wait for the checksums in flight, and compare them."""
        pending, self._pending = self._pending, None
        if pending is None:
            return
        with self._failures.collective(iteration=lambda: self._reducer.iterations - 1, reraise=True):
            for message in pending.messages:
                self._groups.collective(partial(lambda work: work, message), sent=0)
            totals = pending.totals.flatten().tolist()
            if len(set(totals)) == 1:
                return
            if self._has_membership:
                self._leave_if_outvoted(totals, pending.moment)
            else:
                self._refuse(totals, pending)

    def _leave_if_outvoted(self, totals: list[int], moment: str) -> None:
        """End the view if this worker is in the minority.

        The majority doesn't end the view, since a worker in the minority may not have received all checksums yet.
        """
        common, rank = majority(totals), self._groups.rank
        if totals[rank] != common:
            self.is_outvoted = True
            self._failures.end_view("this replica differs from the majority")
        if totals[rank] != common or rank == totals.index(common):
            minority = ", ".join(str(other) for other, total in enumerate(totals) if total != common)
            winner = "the majority" if 2 * totals.count(common) > len(totals) else f"rank {totals.index(common)}"
            logger.warning("replicas differ %s: rank %s takes over the state of %s", moment, minority, winner)

    def _refuse(self, totals: list[int], pending: PendingComparison) -> NoReturn:
        """Raises RX0605 with the first difference between the majority and another worker. Collective."""
        all_facts, common = self._groups.gather(pending.facts), majority(totals)
        good, bad = totals.index(common), next(rank for rank, total in enumerate(totals) if total != common)
        kind = next(kind for kind in pending.facts if all_facts[good][kind] != all_facts[bad][kind])
        pairs = enumerate(zip(all_facts[good][kind], all_facts[bad][kind], strict=False))
        number, (usual, other) = next(((n, pair) for n, pair in pairs if pair[0] != pair[1]), (0, ("fewer", "more")))
        both = f"{pending.moment}: rank {good} has {usual}, rank {bad} has {other}"
        if kind == "iteration":
            raise ExchangeError("RX0605", f"the workers differ {both}", "load the files of one step on all workers")
        if kind == "settings":
            raise ExchangeError(
                "RX0605", f"the optimizers differ {both}",
                "step schedulers alike on all workers; give ReduceLROnPlateau a loss that is averaged over them",
            )  # fmt: skip
        raise ExchangeError(
            "RX0605",
            f"replicas differ {pending.moment}: {self._names[number]} of rank {bad} differs from its value on "
            f"rank {good}",
            "look for code that changes weights, gradients or the optimizer on some workers only; use the same "
            "kind of device and the same build of torch on all workers",
        )  # fmt: skip
