"""Two ranks that wait for each other in different calls of the plan get an error."""

import time
from threading import Thread
from unittest.mock import patch

import loops
import pytest
from log_lines import logged
from pool import Pool
from waiting import until

import relaxc
from relaxc.comm import deadlock, failure_detector


def load_and_average(rank: int, _workers: int, spec: str, loading_rank: int) -> tuple[str, list[str]]:
    """Return the error and the log. The search for a deadlock begins when the long wait has been logged."""
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=spec)
    optimizer = loops.sgd(model)
    for iteration in range(6):
        loops.step(model, optimizer, rank, iteration)
    if rank == loading_rank:
        model.load_state_dict(model.state_dict())

    def begin_search() -> None:
        until(lambda: any("waits too" in line for line in lines))
        deadlock.STALL = 0.2

    def average() -> None:
        with model.relaxed.consensus():
            pass

    with logged() as lines, patch.object(deadlock, "STALL", 1e9), patch.object(failure_detector, "LONG_WAIT", 0.8):
        Thread(target=begin_search, daemon=True).start()
        with patch.object(failure_detector, "time", wraps=time) as clock:
            error = loops.refused("RX0603", average)
    assert not clock.sleep.called, "while the detector sleeps, it notices no lost worker"
    return error, lines


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "loading_rank"), [("late_updates", 0), ("dpsgd", 1), ("swarm", 0)])
def test_consensus_after_a_load_on_one_rank_is_an_error_on_all_ranks(pool: Pool, spec: str, loading_rank: int) -> None:
    answers = pool.run(load_and_average, 2, spec, loading_rank)
    pool.close()
    for error, _ in answers:
        assert f"rank {loading_rank} has called load_state_dict() after 6 steps" in error
        assert f"rank {1 - loading_rank} has called consensus() without this call" in error
    waits = [line for line in answers[1 - loading_rank][1] if "waits too" in line]
    assert waits and waits[-1].endswith("waits too)"), "both ranks have called consensus(), so the log gives no hint"
