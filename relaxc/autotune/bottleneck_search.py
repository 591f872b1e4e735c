"""Passes each rank's recent samples to rank 0 through the store, so that rank 0 can find the bottleneck.

In a *round*, each rank writes its samples once, and rank 0 evaluates them. Unlike with the autotuner's reports, no rank
waits for the result. If a rank has ended, rank 0 keeps the result of the last complete round.
"""

import socket
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

import msgspec
import torch.distributed as dist

from relaxc.autotune.bottleneck import Bottleneck, RankSamples, find_bottleneck
from relaxc.autotune.times import StepSample
from relaxc.base.log import logger
from relaxc.base.torch_compat.distributed import Store, default_store
from relaxc.comm.poller import Poller
from relaxc.comm.rendezvous import own_client
from relaxc.comm.store_reads import read_keys

FIRST_PAUSE, LONGEST_PAUSE = 0.01, 30.0
"""The seconds between rank 0's reads of the store. The pause doubles, and rank 0 gives up after the longest."""
ROUND_GROWTH, MAX_ROUND_INTERVAL = 0.25, 100
"""A round is due whenever the number of samples has grown by this fraction, or by MAX_ROUND_INTERVAL."""
LONG_RUN = 60.0
"""A plan that has run for this many seconds logs its bottleneck, once two rounds in a row have found it."""


class BottleneckSearch:
    """Compares the `ranks` that train with `plan`. Concurrent searches must differ in `plan` or `key`."""

    def __init__(self, plan: str, ranks: Sequence[int], is_asynchronous: bool = False, key: str = "") -> None:
        self.result: Bottleneck | None = None
        self._plan, self._is_asynchronous = plan, is_asynchronous
        self._keys = {rank: f"relaxc/summary/{key}/{plan}/{rank}" for rank in sorted(ranks)}
        self._sample_count = self._next_round = 0
        self._round: _Round | None = None
        self._totals: deque[tuple[int, float]] = deque(maxlen=5)
        """The total steps and bytes at recent rounds. Their increase leaves out an earlier uncompressed warm-up."""
        self._logged: set[tuple[str, bool]] = set()

    def count_sample(self) -> bool:
        """Count a sample, and return whether a round is due. No round is due while the previous write hangs."""
        self._sample_count += 1
        if self._sample_count < self._next_round or len(self._keys) < 2 or 0 not in self._keys:
            return False
        self._next_round = self._sample_count + min(int(ROUND_GROWTH * self._sample_count), MAX_ROUND_INTERVAL)
        return dist.is_initialized() and (self._round is None or self._round.is_written)

    def start_round(self, samples: list[StepSample], steps: int, sent: float, unit: str) -> None:
        """Share the recent `samples`. The plan has made `steps` steps, in which this host has `sent` bytes.

        `unit` is the log's word for what `steps` counts: "step" or "micro-batch".
        """
        if samples and self._totals:
            sampled = sum(sample.steps for sample in samples)
            first_steps, first_sent = next((t for t in self._totals if steps - t[0] <= sampled), self._totals[-1])
            evaluate = partial(self._evaluate, steps, (sent - first_sent) / (steps - first_steps), unit)
            own = RankSamples(dist.get_rank(), socket.gethostname(), steps, samples)
            self._round = _Round(self._keys, own, evaluate)
        self._totals.append((steps, sent))

    def _evaluate(self, steps: int, step_bytes: float, unit: str, ranks: Sequence[RankSamples]) -> bool:
        """Update the result, and return True, if the samples of all ranks belong to this round."""
        if not self._is_asynchronous and any(each.steps != steps for each in ranks):
            return False
        if (found := find_bottleneck(ranks, step_bytes, self._is_asynchronous)) is not None:
            is_long = steps * median(sample.seconds / sample.steps for sample in ranks[0].samples) >= LONG_RUN
            if is_long and self.result and self.result.kind == found.kind and found.kind not in self._logged:
                self._logged.add(found.kind)
                for line in (f"a {unit} with {self._plan} is {found}", *found.advice(unit)):
                    logger.info("%s", line)
            self.result = found
        return True


class _Round:
    """Writes this rank's samples in a thread. On rank 0, it then reads all `keys` until `evaluate` returns True."""

    def __init__(self, keys: dict[int, str], own: RankSamples, evaluate: Callable[[list[RankSamples]], bool]) -> None:
        self._keys, self._own, self._evaluate = keys, own, evaluate
        self._store = weakref.ref(default_store())  # A strong reference would keep the store's port open.
        self._pause = FIRST_PAUSE / 2
        self.is_written = False
        self._poller = Poller("relaxc summary", self._poll, ends_with=RuntimeError)  # The store may have ended.
        self._poller.start()

    def _poll(self) -> float:
        if (store := self._store()) is None or self._write_and_read(own_client(store)) or self._pause > LONGEST_PAUSE:
            self._poller.stop()
        self._pause *= 2
        return self._pause

    def _write_and_read(self, store: Store) -> bool:
        """Return whether this rank has completed the round."""
        own, keys = self._own, list(self._keys.values())
        if not self.is_written:
            store.set(self._keys[own.rank], msgspec.msgpack.encode(own))  # type: ignore[arg-type]  # it takes bytes
            self.is_written = True
        if own.rank != 0:
            return True
        decode = partial(msgspec.msgpack.decode, type=RankSamples)
        return store.check(keys) and self._evaluate([decode(value) for value in read_keys(store, keys)])
