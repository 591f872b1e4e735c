"""Counts the calls of a start that wait for the link. Each takes a round trip."""

from collections import Counter
from typing import Any
from unittest.mock import Mock, patch

import loops
import pytest
import torch
import torch.distributed as dist
from ordinary_models import HeadFirst, X
from pool import Pool

import relaxc
from relaxc.comm import process_groups
from relaxc.comm.failure import FailureLog, Finished
from relaxc.errors import ExchangeError
from relaxc.worker import base_worker, bucket_order
from relaxc.worker.setup import attach_sequence

SPEC = "relax updates for output { every = 2 }\nrelax updates { every = 4 }"


def before_the_trace() -> tuple[Any, torch.Tensor]:
    """Return a model that has attached, and the loss of its first pass, whose trace will change the buckets."""
    net = HeadFirst(lambda m, h: m.head(h))
    model = relaxc.DistributedDataParallel(net, spec=loops.plan(SPEC))
    model.optimizer = loops.sgd(net)
    return model, model(X).mean()


def calls_for_new_buckets(_rank: int, _workers: int) -> tuple[Counter, bool]:
    """Return the calls with which the workers change their buckets, and whether they have changed them."""
    model, loss = before_the_trace()
    first, calls = model.relaxed._worker.connection, Counter()

    def counted(owner: Any, name: str) -> Any:
        call = getattr(owner, name)
        return patch.object(owner, name, lambda *args, **kwargs: calls.update([name]) or call(*args, **kwargs))

    def connect_again(*arguments: Any) -> Any:
        with counted(process_groups, "connect"), counted(process_groups.ProcessGroups, "collective"):
            return bucket_order.connect_again(*arguments)

    with patch.object(base_worker, "connect_again", connect_again):
        loss.backward()
    model.optimizer.step()
    calls.update(key for key in ("log", "left") if first.groups.store.check([key]))  # A worker waits for these writes.
    is_new = model.relaxed._worker.connection is not first
    model.detach()
    return calls, is_new


def test_workers_change_their_buckets_in_one_round_trip(pool: Pool) -> None:
    assert pool.run(calls_for_new_buckets, 2) == [(Counter(collective=1), True)] * 2


def without_memory_for_new_buckets(rank: int, _workers: int) -> None:
    _model, loss = before_the_trace()
    error = ExchangeError("RX0607", "no memory is left") if rank else None
    with patch.object(attach_sequence, "check_memory", side_effect=error), pytest.raises(ExchangeError) as raised:
        loss.backward()
    assert raised.value is error if rank else "on rank 1: no memory is left" in raised.value.message


def test_all_workers_learn_why_one_cannot_change_its_buckets(pool: Pool) -> None:
    pool.run(without_memory_for_new_buckets, 2)


def test_a_poll_of_the_log_takes_one_round_trip() -> None:
    store = Mock(wraps=dist.HashStore())
    log = FailureLog(store, Mock(rank=0, processes=[], take_verdicts=list, awaited=set), abort=Mock())
    log.append(Finished(0, 3))
    log._poll()
    assert log.last_steps == {0: 3}
    assert [call[0] for call in store.method_calls] == ["append", "compare_set"]  # `append` waits for no answer.
