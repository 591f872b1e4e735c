"""Workers divide each batch, also when their number changes."""

from collections import Counter
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader

from relaxc.elastic.replica import Replica
from relaxc.elastic.sampler import ElasticBatchSampler
from relaxc.errors import ExchangeError

SAMPLES, BATCH = 1000, 30


def make_member(**numbers: int) -> SimpleNamespace:
    return SimpleNamespace(aborted_steps=0, replica=Replica(), **numbers)


def test_each_sample_is_drawn_once_per_epoch_while_workers_come_and_go() -> None:
    members = [make_member(iteration=0, rank=rank, workers=4) for rank in range(4)]
    samplers = [iter(ElasticBatchSampler(range(SAMPLES), BATCH, member)) for member in members]
    drawn: Counter[int] = Counter()
    for iteration in range(SAMPLES // BATCH * 3):
        if iteration == 20:  # rank 1 fails
            del members[1], samplers[1]
        if iteration == 50:  # and comes back
            members.append(make_member(iteration=iteration))
            samplers.append(iter(ElasticBatchSampler(range(SAMPLES), BATCH, members[-1])))
        for rank, member in enumerate(members):
            member.rank, member.workers = rank, len(members)
        for sampler in samplers:
            drawn.update(next(sampler))
    assert sum(drawn.values()) == 99 * BATCH
    assert set(drawn.values()) <= {2, 3}


def test_a_data_loader_uses_it() -> None:
    member = make_member(iteration=5, rank=1, workers=3)
    loader = DataLoader(range(SAMPLES), batch_sampler=ElasticBatchSampler(range(SAMPLES), BATCH, member))
    assert len(next(iter(loader))) == BATCH // 3


def test_more_workers_than_samples_of_a_batch_are_refused() -> None:
    member = make_member(iteration=0, rank=1, workers=3)
    with pytest.raises(ExchangeError, match="a batch of 2 samples for 3 workers"):
        next(iter(ElasticBatchSampler(range(SAMPLES), 2, member)))


def test_an_excluded_worker_resumes_at_the_position_of_the_run() -> None:
    member = make_member(iteration=0, rank=1, workers=3)
    sampler = ElasticBatchSampler(range(SAMPLES), BATCH, member)
    batches = iter(sampler)
    next(batches)
    member.iteration = 20
    assert next(batches) == next(iter(sampler))


def test_a_newcomer_draws_the_batch_of_the_others_after_an_aborted_iteration() -> None:
    member = make_member(iteration=0, rank=1, workers=3)
    sampler = ElasticBatchSampler(range(SAMPLES), BATCH, member, batches_per_iteration=2)
    batches = iter(sampler)
    drawn = [next(batches) for _ in range(6)]
    member.iteration, member.aborted_steps = 2, 1
    assert next(batches) == next(iter(sampler)) == drawn[4]
