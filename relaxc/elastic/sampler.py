"""`ElasticBatchSampler`: keeps the global batch size constant, and draws each sample about once per epoch."""

from collections.abc import Iterator, Sized

import torch
from torch.utils.data import Sampler

from relaxc.elastic.membership import Membership
from relaxc.errors import ExchangeError


class ElasticBatchSampler(Sampler[list[int]]):
    """The `batch_sampler` of a DataLoader for elastic training.

    Each global batch is split among the current workers. So the global batch size, and the learning rate that was tuned
    for it, stay the same when the world size changes. The run's iteration count determines the next samples, so a
    joining worker continues at the same position as the others. Each rank of a sharded replica gets different samples.

    The sampler is infinite. Create the iterator after `attach`, and use `relaxed.iterations` to end the loop. All
    workers must pass the same arguments.

    Args:
        data: The dataset. Only its length is used.
        batch_size: The global batch size, summed over all workers.
        membership: The result of `relaxc.membership()`.
        seed: The seed for shuffling.
        batches_per_iteration: The number of gradient accumulation steps per optimizer step.

    Raises:
        ExchangeError: (RX0653) When a batch is drawn, if there are more workers than samples in a batch.

    Example:
        >>> sampler = relaxc.ElasticBatchSampler(dataset, 16, membership)
        >>> loader = torch.utils.data.DataLoader(dataset, batch_sampler=sampler)
        >>> x, y = next(iter(loader))
        >>> len(x) * membership.workers
        16
    """

    def __init__(
        self, data: Sized, batch_size: int, membership: Membership, seed: int = 0, batches_per_iteration: int = 1
    ) -> None:
        self._samples = len(data)
        self._batch_size = batch_size
        self._membership = membership
        self._seed = seed
        self._per_iteration = batches_per_iteration
        self._order: tuple[int, list[int]] = (-1, [])

    def _batch_indices(self) -> Iterator[int]:
        """Yield the index of each batch. The iteration is only a lower bound, since a DataLoader prefetches."""
        membership = self._membership
        index = 0
        aborted = membership.aborted_steps
        while True:
            index -= (membership.aborted_steps - aborted) * self._per_iteration  # an aborted iteration is repeated
            index = max(index, membership.iteration * self._per_iteration)  # this worker may have been excluded
            aborted = membership.aborted_steps
            yield index
            index += 1

    def __iter__(self) -> Iterator[list[int]]:
        for index in self._batch_indices():
            replica = self._membership.replica
            rank = self._membership.rank * replica.shards + replica.shard
            workers = self._membership.workers * replica.shards
            if workers > self._batch_size:
                raise ExchangeError(
                    "RX0653",
                    f"a batch of {self._batch_size} samples for {workers} workers",
                    "give ElasticBatchSampler the batch size of all workers together",
                )
            first = index * self._batch_size
            yield [self._sample(position) for position in range(first + rank, first + self._batch_size, workers)]

    def _sample(self, position: int) -> int:
        """Return the sample at a position of the endless sequence of epochs. Each epoch has its own random order."""
        epoch, index = divmod(position, self._samples)
        if self._order[0] != epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._order = epoch, torch.randperm(self._samples, generator=generator).tolist()
        return self._order[1][index]
