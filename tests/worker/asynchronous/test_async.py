"""Asynchronous exchanges of compiled specs: no worker waits, the sum of the weights is kept, and training can be
interrupted."""

import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch.distributed as dist
from cases import pairs
from loops import plan, refused
from pool import Pool
from waiting import HANG, repeat_until_all, until, while_waiting

READY = "relax weights { topology = ready_pairs(complete), delay = async }"
PAIRS = "relax weights { topology = random_pairs, delay = async }"
RING = "relax weights { topology = ring, delay = async }"
LIMITED = "relax weights { delay = async(max = 2) }"
CODED = """algorithm coded() {
  step
  let code = encode(weight, minmax(8, rounding = stochastic))
  let moved = mix(code, random_pairs) - decode(code)
  after async { weight += moved }
}
relax with coded"""
MEAN = """algorithm center() {
  step
  let own = weight
  let middle = mean(weight)
  after async { weight += middle - own }
}
relax with center"""
MIXED = """algorithm both() {
  grad = mean(grad)
  step
  let own = weight
  let mixed = mix(weight, random_pairs)
  after async { weight += mixed - own }
}
relax with both"""


def start(rank: int, spec: str, **settings: Any) -> Any:
    """The gradient of worker r is -(r + 1) everywhere, so the sum of the weights tells how many steps each worker
    took."""
    import torch

    weights = torch.nn.ParameterList([torch.zeros(30), torch.zeros(5, 3)])
    optimizer = torch.optim.SGD(weights.parameters(), 1.0)
    return weights, optimizer, plan(spec).attach(weights, optimizer, **settings)


def step(weights: Any, optimizer: Any, rank: int) -> None:
    weights.state_dict()  # as the forward of a model would
    optimizer.zero_grad()
    sum(-(rank + 1) * p.sum() for p in weights).backward()
    optimizer.step()


def exchange_until(applied: int, weights: Any, optimizer: Any, relaxed: Any, group: Any = None) -> None:
    """Take steps with a gradient of 0 until each worker of `group` has applied so many exchanges."""
    repeat_until_all(lambda: step(weights, optimizer, -1), lambda: relaxed.stats()["applied"] >= applied, group)


def whole(weights: Any) -> float:
    weights.state_dict()
    return float(sum(p.double().sum() for p in weights)) / sum(p.numel() for p in weights)


def wander(rank: int, workers: int, spec: str, steps: list[int]) -> Any:
    weights, optimizer, relaxed = start(rank, spec)
    means = []
    for part in range(2):
        for _ in range(steps[rank]):
            step(weights, optimizer, rank)
            time.sleep(0.001 * (1 + (rank + part) % 2))
        exchange_until(1, weights, optimizer, relaxed)
        with relaxed.consensus():
            means.append(whole(weights))
    stats = relaxed.stats()
    relaxed.detach()
    return means, whole(weights), stats


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "workers"), pairs([READY, PAIRS, RING, MEAN], (3, 4, 2)))
def test_consensus_is_the_mean_after_any_number_of_steps(pool: Pool, spec: str, workers: int) -> None:
    steps = [20 + 9 * rank for rank in range(workers)]
    found = pool.run(wander, workers, spec, steps)
    added = sum(steps[rank] * (rank + 1.0) for rank in range(workers)) / workers
    for means, _, stats in found:
        assert means == pytest.approx([added, 2 * added], rel=1e-5)
        assert stats["exposed_seconds"] == pytest.approx(stats["control_seconds"])  # training has not waited
        assert stats["started"] - stats["applied"] in (0, 1)
    assert sum(last for _, last, _ in found) / workers == pytest.approx(2 * added, rel=1e-5)
    assert min(stats["applied"] for _, _, stats in found) >= 1


@pytest.mark.slow
def test_encoded_exchanges_keep_the_sum(pool: Pool) -> None:
    steps = [40, 60, 50]
    found = pool.run(wander, 3, CODED, steps)
    added = sum(steps[rank] * (rank + 1.0) for rank in range(3)) / 3
    for means, _, stats in found:
        assert means == pytest.approx([added, 2 * added], rel=1e-5)
        assert stats["applied"] >= 1


@pytest.mark.slow
def test_a_synchronous_gradient_beside_an_asynchronous_exchange(pool: Pool) -> None:
    found = pool.run(wander, 2, MIXED, [30, 30])
    for means, _, stats in found:
        assert means == pytest.approx([30 * 1.5, 60 * 1.5])
        assert stats["applied"] >= 1
    assert sum(last for _, last, _ in found) == pytest.approx(2 * 60 * 1.5)


def stand_still(rank: int, workers: int) -> tuple[int, Any]:
    """The last worker pauses until the others have applied three exchanges. Return the applied exchanges at that time,
    and the final stats."""
    others = dist.new_group(list(range(workers - 1)))
    weights, optimizer, relaxed = start(rank, READY)
    step(weights, optimizer, rank)
    weights.state_dict()  # requests an exchange
    if rank < workers - 1:
        exchange_until(3, weights, optimizer, relaxed, others)
    dist.barrier()
    after_pause = relaxed.stats()["applied"]
    exchange_until(2, weights, optimizer, relaxed)
    stats = relaxed.stats()
    relaxed.detach()
    return after_pause, stats


def test_a_slow_worker_does_not_slow_the_others(pool: Pool) -> None:
    *fast, (slow_after_pause, slow) = pool.run(stand_still, 4)
    for after_pause, stats in fast:
        assert after_pause >= 3 > slow_after_pause
        assert stats["exposed_seconds"] == pytest.approx(stats["control_seconds"])
    assert slow["applied"] >= 2


def bounded(rank: int, workers: int, most: int) -> Any:
    spec = f"relax weights {{ topology = random_pairs, delay = async(max = {most}) }}"
    weights, optimizer, relaxed = start(rank, spec)
    for _ in range(30):
        step(weights, optimizer, rank)
        time.sleep(0.004 * rank)
    stats = relaxed.stats()
    relaxed.detach()
    return whole(weights), stats


@pytest.mark.parametrize("most", [1, 3])
def test_staleness_is_bounded(pool: Pool, most: int) -> None:
    found = pool.run(bounded, 2, most)
    assert sum(last for last, _ in found) == pytest.approx(30 * 3)
    for _, stats in found:
        assert stats["applied"] >= 20 // (most + 2)
    # Only the worker that finishes first must meet the limit. The other's last exchange may stay in flight longer.
    assert min(stats["staleness"] for _, stats in found) <= most


def left_behind(rank: int, workers: int) -> set[int]:
    """Return in which of 100 iterations training has waited. Rank 0 finishes after its first iteration."""
    weights, optimizer, relaxed = start(rank, "relax weights { topology = random_pairs, delay = async(max = 1) }")
    waits: list[int] = []
    while_waiting(relaxed, lambda: waits.append(relaxed.iterations))
    for _ in range(100 if rank else 1):
        step(weights, optimizer, rank)
    of_training = set(waits)
    relaxed.detach()
    return of_training


def test_a_finished_worker_is_waited_for_once(pool: Pool) -> None:
    """The only round of rank 0 may cause two more waits: for its request, and for its messages."""
    assert 1 <= len(pool.run(left_behind, 2)[1]) <= 3


IN_STEP = """algorithm both() {
  step
  weight = mix(weight, ring)
  every 2 {
    let own = weight
    let mixed = mix(weight, ring)
    after async(max = 2) { weight += mixed - own }
  }
}
relax with both"""


def applies_late(rank: int, workers: int) -> int:
    """The exchange of rank 1 is delayed by two iterations, so its next one starts two iterations after that of rank
    0."""
    from relaxc.worker.asynchronous.async_exchange import AsyncExchange

    weights, optimizer, relaxed = start(rank, IN_STEP)
    (exchange,) = relaxed._programs.async_exchanges.exchanges

    def poll_arrival(t: int, most: int | None) -> bool:
        young = exchange.in_flight is not None and t - exchange.in_flight.t < 2
        exchange.applying = None
        return False if young else AsyncExchange.poll_arrival(exchange, t, most)

    if rank == 1:
        exchange.poll_arrival = poll_arrival
    for _ in range(16):
        weights.state_dict()  # requests the exchange
        time.sleep(0.05)
        step(weights, optimizer, rank)
    exchange_until(2, weights, optimizer, relaxed)
    applied = relaxed.stats()["applied"]
    relaxed.detach()
    return applied


@pytest.mark.slow
def test_an_async_exchange_after_a_synchronous_one_is_not_waited_for(pool: Pool) -> None:
    assert min(pool.run(applies_late, 2)) >= 2


def interrupted(rank: int, workers: int, spec: str, folder: str) -> Any:
    """Train, save and continue. Then a second plan resumes from the saved state."""
    weights, optimizer, relaxed = start(rank, spec)
    for _ in range(10 + 5 * rank):
        step(weights, optimizer, rank)
        time.sleep(0.002)
    saved = relaxed.state_dict()
    held = [p.detach().clone() for p in weights]
    at_save = whole(weights)
    for _ in range(10):
        step(weights, optimizer, rank)
    relaxed.detach()
    dist.barrier()
    weights, optimizer, relaxed = start(rank, spec)
    weights.load_state_dict({str(n): tensor for n, tensor in enumerate(held)})
    relaxed.load_state_dict(saved)
    started = {key: value for key, value in saved.items() if "/runs/" in key}
    after_load = whole(weights)
    for _ in range(10):
        step(weights, optimizer, rank)
        time.sleep(0.002)
    with relaxed.consensus():
        mean = whole(weights)
    stats = relaxed.stats()
    relaxed.detach()
    return at_save, after_load, mean, started, stats


@pytest.mark.slow
@pytest.mark.parametrize("spec", [READY, PAIRS, MEAN], ids=["ready", "pairs", "mean"])
def test_training_resumes_from_a_checkpoint(pool: Pool, spec: str, tmp_path: Path) -> None:
    found = pool.run(interrupted, 3, spec, str(tmp_path))
    added = sum((10 + 5 * rank) * (rank + 1.0) for rank in range(3)) / 3
    assert sum(one[0] for one in found) / 3 == pytest.approx(added, rel=1e-5)
    for at_save, after_load, mean, started, stats in found:
        assert after_load == pytest.approx(at_save)
        assert mean == pytest.approx(added + 10 * 2.0, rel=1e-5)
        assert started and all(value >= 0 for value in started.values())
        assert stats["started"] >= 1
    if spec is MEAN:  # all have started equally many exchanges; with pairs, an unpaired worker may be ahead
        assert len({tuple(sorted((k.rpartition("/")[0], v) for k, v in one[3].items())) for one in found}) == 1


def saves_slowly(rank: int, workers: int) -> list[float]:
    """Return the saved numbers of rounds. Only rank 1 has requested a round, and it is slow to read its state."""
    weights, optimizer, relaxed = start(rank, MEAN)
    if rank == 1:
        step(weights, optimizer, rank)
        relaxed._programs.async_exchanges._connect = lambda _ranks: time.sleep(0.3)  # the last step of quiesce()
    saved = relaxed.state_dict()
    step(weights, optimizer, rank)
    relaxed.detach()
    return [value for key, value in saved.items() if "/runs/" in key]


def test_a_round_that_starts_after_a_checkpoint_is_not_part_of_it(pool: Pool) -> None:
    fast, slow = pool.run(saves_slowly, 2)
    assert fast == slow


def loads(rank: int, workers: int, spec: str) -> float:
    """Load other weights while exchanges are in flight. Nothing of the old weights may be applied."""
    import torch

    weights, optimizer, relaxed = start(rank, spec)
    for _ in range(15):
        step(weights, optimizer, rank)
        time.sleep(0.002)
    weights.load_state_dict({"0": torch.full((30,), 1000.0), "1": torch.full((5, 3), 1000.0)})
    for _ in range(15):
        step(weights, optimizer, rank)
        time.sleep(0.002)
    with relaxed.consensus():
        mean = whole(weights)
    relaxed.detach()
    return mean


@pytest.mark.parametrize("spec", [READY, PAIRS], ids=["ready", "pairs"])
def test_loaded_weights_are_not_changed_by_earlier_exchanges(pool: Pool, spec: str) -> None:
    assert pool.run(loads, 3, spec) == pytest.approx([1000 + 15 * 2.0] * 3)


def recorded(rank: int, workers: int, folder: str) -> str:
    _, _, relaxed = start(rank, "relax weights { every = 2 }")

    def record() -> None:
        with relaxed.record(folder):
            pass

    said = refused("RX0626", record)
    relaxed.detach()
    return said


def test_a_synchronous_plan_has_nothing_to_record(pool: Pool, tmp_path: Path) -> None:
    for said in pool.run(recorded, 2, str(tmp_path)):
        assert "the plan has no asynchronous exchanges" in said


def recorded_twice(rank: int, workers: int, folder: str) -> tuple[list[str], int]:
    weights, optimizer, relaxed = start(rank, PAIRS)
    said = []

    def record(path: str) -> None:
        with relaxed.record(path):
            pass

    with relaxed.record(f"{folder}/outer"):
        said.append(refused("RX0626", lambda: record(f"{folder}/inner")))
        for _ in range(20):
            step(weights, optimizer, rank)
    said.append(refused("RX0520", lambda: record("/dev/null/record")))
    relaxed.detach()
    said.append(refused("RX0626", lambda: record(f"{folder}/late")))
    lines = (Path(folder) / "outer" / f"rank{rank}.jsonl").read_text().splitlines()
    return said, sum('"start"' in line for line in lines)


def test_only_one_record_at_a_time(pool: Pool, tmp_path: Path) -> None:
    for (twice, nowhere, late), starts in pool.run(recorded_twice, 2, str(tmp_path)):
        assert "recorded already" in twice and "/dev/null/record" in nowhere and "detached" in late
        assert starts > 0, "the refused recording has stopped the running one"


def waits_at_the_limit(rank: int, workers: int) -> float:
    """Worker 1 starts when worker 0 waits at the limit of two iterations."""
    weights, optimizer, relaxed = start(rank, LIMITED)
    store = dist.distributed_c10d._get_default_store()
    while_waiting(relaxed, lambda: store.set("at the limit", ""))
    until(lambda: rank == 0 or store.check(["at the limit"]))
    for _ in range(4):
        step(weights, optimizer, rank)
    exposed = relaxed.stats()["exposed_seconds"] - relaxed.stats()["control_seconds"]
    relaxed.detach()
    return exposed


def test_waiting_at_the_staleness_limit_counts_as_exposed(pool: Pool) -> None:
    assert pool.run(waits_at_the_limit, 2)[0] > 0


def times_out_at_the_limit(rank: int, workers: int) -> str:
    """Worker 1 never trains. On worker 0, each wait seems to have lasted longer than the timeout."""
    weights, optimizer, _relaxed = start(rank, LIMITED, timeout=HANG)
    until(lambda: rank == 0)
    with patch("relaxc.comm.failure_detector.FailureDetector.seconds_since", return_value=2 * HANG):
        return refused("RX0623", lambda: [step(weights, optimizer, rank) for _ in range(10)])


def test_a_wait_at_the_staleness_limit_ends_after_the_timeout(pool: Pool) -> None:
    (said,) = pool.run(times_out_at_the_limit, 2, failing=1)
    assert "rank 0: asynchronous exchange 0 " in said
    assert "reached its staleness limit and timed out waiting for rank 1" in said


def detaches_alone(rank: int, workers: int) -> str:
    """Worker 1 neither trains nor detaches."""
    _, _, relaxed = start(rank, LIMITED)
    until(lambda: rank == 0)
    relaxed._programs.async_exchanges.matchmaker.barrier._timeout = 0.1  # a short `timeout` would also limit attach
    return refused("RX0629", relaxed.detach)


def test_a_collective_call_names_a_worker_that_neither_trains_nor_joins_the_call(pool: Pool) -> None:
    (said,) = pool.run(detaches_alone, 2, failing=1)
    assert "rank 1 is alive, but has made no step and not joined the collective call" in said
    assert "on all workers, equally often" in said


def followed(rank: int, workers: int) -> tuple[int, set[str]]:
    """Return the threads that ask whether exchanges have completed. Their streams then wait for the messages."""
    import threading

    weights, optimizer, relaxed = start(rank, RING)
    asked: set[str] = set()

    class Asking:
        def __init__(self, engine: Any) -> None:
            self.engine = engine

        def is_done(self, job: Any) -> Any:
            asked.add("trainer" if threading.current_thread() is threading.main_thread() else "matchmaker")
            return self.engine.is_done(job)

        def __getattr__(self, name: str) -> Any:
            return getattr(self.engine, name)

    for exchange in relaxed._programs.async_exchanges.exchanges:
        exchange.engine = Asking(exchange.engine)
    while relaxed.stats()["applied"] < 3:
        step(weights, optimizer, rank)
        time.sleep(0.01)
    applied = relaxed.stats()["applied"]
    relaxed.detach()
    return applied, asked


def test_the_training_stream_waits_for_the_messages(pool: Pool) -> None:
    """On a GPU the matchmaker's thread, which sees the messages arrive, has another stream."""
    assert all(asked == {"trainer", "matchmaker"} for _, asked in pool.run(followed, 2))
