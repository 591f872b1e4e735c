"""The intra-host all-reduce, which averages a host's gradients before the plan sees them.

plan/schedule/hosts_as_workers.py describes how the processes of a host act as one worker.

A process starts the all-reduce of a bucket, then waits for the bucket before it, and writes the means of that bucket:

    start 0;  start 1, wait for 0;  start 2, wait for 1;  wait for 2

This order doesn't depend on timing, so all processes launch their messages in the same order, as NCCL requires. At most
two buckets have memory at a time.
"""

from collections.abc import Iterator, Sequence

import torch

from relaxc.base.torch_compat.tensors import copy_each
from relaxc.build import native
from relaxc.model.parameters import views_like


class IntraHostMean:
    """Runs the all-reduces on `engine`, which connects the processes of the host. Its buffers are on `device`."""

    def __init__(
        self,
        engine: native.Engine,
        device: torch.device,
        sources: Sequence[native.GradientSource],
        buckets: Sequence[Sequence[int]],
        factors: Sequence[float],
    ) -> None:
        """`buckets` list the indices of parameters of one dtype. Each has a factor, such as 1/4 for 4 processes."""
        self.engine = engine
        self.buckets = buckets
        self.started = 0
        """The number of buckets that this pass has started."""
        self._factors = factors
        self._device = device
        self._sources = sources
        self._in_flight: tuple[Sequence[int], native.PersistentExchange, list[torch.Tensor]] | None = None

    def send(self, count: int, iteration: int) -> Iterator[Sequence[int]]:
        """Start the first `count` buckets, and yield the parameters whose gradients have got their means."""
        for bucket in self.buckets[self.started : count]:
            weights = [self._sources[p].local for p in bucket]
            flat = torch.empty(sum(map(torch.numel, weights)), dtype=weights[0].dtype, device=self._device)
            views = views_like(flat, weights)
            copy_each(views, self._gradients(bucket))
            flat.mul_(self._factors[self.started])  # A sum could overflow.
            job = self.engine.make_exchange([native.Piece(0, sum=flat)])
            self.engine.start(job, iteration)
            self.started += 1
            averaged = self._complete()
            self._in_flight = bucket, job, views
            yield averaged

    def finish(self, iteration: int) -> Iterator[Sequence[int]]:
        """Like `send` for all buckets, but also wait for the last bucket."""
        yield from self.send(len(self.buckets), iteration)
        self.started = 0
        yield self._complete()

    def _complete(self) -> Sequence[int]:
        if self._in_flight is None:
            return ()
        (bucket, job, views), self._in_flight = self._in_flight, None
        self.engine.wait(job)
        copy_each(self._gradients(bucket), views)
        return bucket

    def _gradients(self, bucket: Sequence[int]) -> list[torch.Tensor]:
        return [gradient for p in bucket if (gradient := self._sources[p].grad) is not None]
