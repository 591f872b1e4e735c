"""Estimates how far the replicas are apart, without a message that the training loop waits for.

Now and then a worker computes a sketch of its weights: a few sums with random signs, which are the same on all workers.
The distance between two sketches estimates the distance between the weights (Charikar et al., 2002). A thread writes
the sketch to the store, and reads the sketches of the other workers.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

import msgspec
import numpy as np
import torch
from torch.distributed import DistError

from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import in_parts, part_elements
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.detection.poller import Poller
from relaxc.runtime.execution.optimizer_programs import OptimizerPrograms
from relaxc.runtime.membership.current_view import StaleViewError

ITERATIONS_BETWEEN_SKETCHES = 50
SECONDS_BETWEEN_SKETCHES = 20.0
"""For asynchronous plans, whose workers are in different iterations at the same time."""
SUMS = 251
"""The length of a sketch, which gives an error of about 5 %. It is prime, so that a sum doesn't follow a column."""
MOST_WORKERS = 8
"""At most this many evenly spaced ranks write a sketch. This limits the work of the store."""
PAUSES = (0.02, 0.1, 0.3, 1.0, 2.0, 4.0, 8.0)
"""Seconds between the attempts to read the sketches that are still missing."""
IDLE = 3600.0
"""Seconds for which the thread sleeps if no sketch is missing. The next sketch wakes it."""


class Sketch(msgspec.Struct, frozen=True):
    """`moment` is equal for the sketches that are compared. `sums` are f32, and `norm` is the norm of the weights."""

    moment: int
    sums: bytes
    norm: float


def make_sketch(weights: Sequence[torch.Tensor], moment: int) -> Sketch:
    """Cut the concatenated weights into rows of SUMS elements, and add up the rows with random signs.

    The number of operators does not depend on the number of tensors, and the host waits once for the device.
    """
    device, rows_of_part = weights[0].device, part_elements(weights) // SUMS
    count = -(-sum(weight.numel() for weight in weights) // SUMS)
    signs = torch.from_numpy(np.random.default_rng(moment).choice(np.array([-1, 1], np.float32), (count, 1)))
    signs = signs.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else signs.to(device)
    by_dtype = sorted(weights, key=lambda weight: str(weight.dtype))  # a GPU concatenates mixed dtypes one by one
    flats = (weight.detach().as_strided((weight.numel(),), (1,)) for weight in by_dtype)
    sums = torch.zeros(SUMS, dtype=torch.float32, device=device)
    norms = [sums.new_zeros(())]  # a shard may have no elements
    for part, signs_of_part in zip(
        in_parts(flats, rows_of_part * SUMS), torch.split(signs, rows_of_part), strict=False
    ):
        slices = [flat for _, flat in part]
        if missing := -sum(map(len, slices)) % SUMS:
            slices.append(slices[-1].new_zeros(missing))
        rows = torch.cat(slices).float().view(-1, SUMS)
        norms.append(rows.norm())
        sums += rows.mul_(signs_of_part).sum(0)
    norm = torch.stack(norms).norm()
    on_host = torch.cat([sums, norm.view(1)]).cpu().numpy()
    return Sketch(moment, on_host[:SUMS].tobytes(), float(on_host[SUMS]))


def relative_drift(sketches: Sequence[Sketch], workers: int) -> float:
    """Return the root mean square distance of `workers` replicas from their average, relative to their norm.

    `sketches` come from at least two of the replicas.
    """
    sums = np.stack([np.frombuffer(sketch.sums, np.float32) for sketch in sketches]).astype(np.float64)
    with np.errstate(all="ignore"):  # the weights of a run that has diverged give NaN
        variance = sums.var(0, ddof=1).sum() * (workers - 1) / workers
        return float(np.sqrt(variance / np.mean(np.square([sketch.norm for sketch in sketches]))))


class SketchExchange:
    """A thread that exchanges sketches through the store. `drift` is the latest result, or None before the first."""

    def __init__(self, groups: ProcessGroups) -> None:
        self.drift: float | None = None
        self._store, self._traffic, self._workers = groups.store, groups.traffic, groups.workers
        self._keys = [f"sketch/{rank}" for rank in range(0, groups.workers, -(-groups.workers // MOST_WORKERS))]
        self._own_key = f"sketch/{groups.rank}"
        self._unsent: deque[tuple[int, bytes]] = deque(maxlen=1)
        self._moment, self._pauses = 0, iter(PAUSES)
        self._poller: Poller | None = None

    def compare(self, weights: Sequence[torch.Tensor], moment: int) -> None:
        """Start the comparison of the replicas at `moment`, and return at once."""
        message = msgspec.msgpack.encode(make_sketch(weights, moment)) if self._own_key in self._keys else b""
        self._traffic.bytes_sent += len(message)
        self._unsent.append((moment, message))
        if self._poller is None:
            self._poller = Poller("relaxc drift", self._poll)
            self._poller.start()
        self._poller.wake()

    def stop(self) -> None:
        if self._poller is not None:
            self._poller.stop()

    def _poll(self) -> float:
        with suppress(DistError, StaleViewError):  # while the store is lost, the last drift holds
            return self._exchange()
        return IDLE

    def _exchange(self) -> float:
        if self._unsent:
            (self._moment, message), self._pauses = self._unsent.pop(), iter(PAUSES)
            if message:
                self._store.set(self._own_key, message)  # type: ignore[arg-type]  # the store takes bytes, too
            return next(self._pauses)
        sketches, pause = self._read(), next(self._pauses, IDLE)
        if len(sketches) < len(self._keys) and pause != IDLE:
            return pause
        if len(sketches) > 1:  # workers whose sketch is still missing are lost or have stopped training
            self.drift = relative_drift(sketches, self._workers)
        return IDLE

    def _read(self) -> list[Sketch]:
        """Return the sketches of the current moment that have arrived."""
        keys = self._keys if self._store.check(self._keys) else [k for k in self._keys if self._store.check([k])]
        latest = [msgspec.msgpack.decode(raw, type=Sketch) for raw in (self._store.multi_get(keys) if keys else ())]
        return [sketch for sketch in latest if sketch.moment == self._moment]


class Drift:
    """Decides when the replicas are compared. All workers decide alike without a message."""

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._programs, self._weights = connection.programs, scheduled.parameters.local
        self._may_differ = connection.groups.workers > 1 and bool(scheduled.weights_with("local", "runs"))
        self.exchange = SketchExchange(connection.groups)
        self._interval: int | None = None
        """The number of the interval with the last sketch. The first interval has no sketch."""

    @property
    def latest(self) -> float | None:
        """The latest estimate, or None before the first. It is 0 if the plan keeps the weights equal."""
        return self.exchange.drift if self._may_differ else 0.0

    def after_step(self, stepped: OptimizerPrograms) -> None:
        """Called after the optimizer's step and before the program goes on.

        A synchronous plan is measured in an iteration with an exchange, since its replicas are farthest apart then.
        """
        programs = self._programs
        if not self._may_differ or stepped is not programs.per_optimizer[0]:
            return
        if programs.async_exchanges is not None:
            moment = interval = int(time.time() / SECONDS_BETWEEN_SKETCHES)
        else:
            moment = stepped.t + 1
            interval = moment // ITERATIONS_BETWEEN_SKETCHES
        if self._interval is None:
            self._interval = interval
        exchanges = (group.starts_exchange for group in stepped.lockstep_groups)
        if interval != self._interval and (not programs.is_synchronous or any(exchanges)):
            self._interval = interval
            self.exchange.compare(self._weights, moment)
