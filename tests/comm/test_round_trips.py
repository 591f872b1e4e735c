"""Counts the calls of a start that wait for the link. Each takes a round trip."""

from collections import Counter
from contextlib import ExitStack
from unittest.mock import Mock, patch

import loops
import torch.distributed as dist
from ordinary_models import HeadFirst, X
from pool import Pool

import relaxc
from relaxc.comm import process_groups
from relaxc.comm.failure import FailureLog, Finished
from relaxc.worker.setup import attach_sequence

SPEC = "relax updates for output { every = 2 }\nrelax updates { every = 4 }"


def calls_of_a_start(_rank: int, _workers: int) -> tuple[Counter, bool]:
    """Return the calls of the first step, whose trace changes the buckets, and whether the plan has connected anew."""
    net = HeadFirst(lambda m, h: m.head(h))
    model, optimizer = relaxc.DistributedDataParallel(net, spec=loops.plan(SPEC)), loops.sgd(net)
    counted = dict.fromkeys(("meet", "measure_latency", "connect"), process_groups)
    with ExitStack() as stack:
        calls = {
            name: stack.enter_context(patch.object(module, name, wraps=getattr(module, name)))
            for name, module in (counted | {"find_interface": attach_sequence}).items()
        }
        loss = model(X).mean()
        first = model.relaxed._worker.connection
        loss.backward()
        optimizer.step()
    is_new = model.relaxed._worker.connection is not first
    model.detach()
    return Counter({name: call.call_count for name, call in calls.items()}), is_new


def test_workers_whose_buckets_change_meet_once_and_connect_their_new_groups_at_once(pool: Pool) -> None:
    expected = Counter(find_interface=1, meet=1, measure_latency=1, connect=2 + 1)
    assert pool.run(calls_of_a_start, 2) == [(expected, True)] * 2


def test_a_poll_of_the_log_takes_one_round_trip() -> None:
    store = Mock(wraps=dist.HashStore())
    log = FailureLog(store, Mock(rank=0, processes=[], take_verdicts=list, awaited=set), abort=Mock())
    log.append(Finished(0, 3))
    log._poll()
    assert log.last_steps == {0: 3}
    assert [call[0] for call in store.method_calls] == ["append", "compare_set"]  # `append` waits for no answer.
