"""Each figure of metrics() against a value that the test computes in another way."""

import json
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from cases import one_in
from pool import Pool
from waiting import until, while_waiting

import relaxc
from relaxc.comm.process_groups import ProcessGroups
from relaxc.worker.metrics import log_line

DILOCO = "relax with diloco { period = 3 }"
LOCAL = "relax with local_sgd { period = 2 }"
GOSSIP = "relax with dpsgd_atc"
ASYNCHRONOUS = "relax weights { topology = ring, delay = async }"
FAMILIES = [loops.EXACT, loops.CODED, loops.LATE, LOCAL, DILOCO, GOSSIP, ASYNCHRONOUS]


class Run:
    def __init__(self, spec: str, rank: int, width: int = 16, seed: int = 0, **settings: Any) -> None:
        self.model, self.rank, self.t = loops.mlp(seed, width), rank, 0
        self.optimizer = loops.sgd(self.model, lr=0.01)
        self.stepped: list[torch.Tensor] = []
        """The weights after the last step of the optimizer, before the program went on."""
        self.relaxed = loops.plan(spec).attach(self.model, self.optimizer, **settings)
        loops.before_the_program(self.optimizer, lambda *_: setattr(self, "stepped", loops.weights(self.model)))

    def train(self, steps: int) -> None:
        for _ in range(steps):
            loops.step(self.model, self.optimizer, self.rank, self.t)
            self.t += 1


def readers(rank: int, workers: int, spec: str) -> None:
    run = Run(spec, rank)
    run.train(4)
    if rank == 0:
        with patch.object(ProcessGroups, "collective", side_effect=AssertionError):
            assert run.relaxed.metrics()["iterations"] == 4
    run.train(2)
    own, other = run.relaxed.metrics(), run.relaxed.metrics("other")
    assert (own["iterations"], other["iterations"], own["members"]) == (2 if rank == 0 else 6, 6, workers)
    assert own.get("staleness") == (2 if spec == loops.LATE else 0) or spec == ASYNCHRONOUS
    empty = run.relaxed.metrics()
    assert empty["iterations"] == 0 and "bytes_fraction" not in empty
    run.relaxed.detach()


@pytest.mark.parametrize("spec", FAMILIES)
def test_each_reader_has_its_own_intervals_and_needs_no_other_worker(pool: Pool, spec: str) -> None:
    pool.run(readers, 2, spec)


def logged(rank: int, _workers: int) -> list[str]:
    run, lines = Run(loops.EXACT, rank, width=3000), []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("relaxc")
    with patch.object(logger, "handlers", [handler]), patch.object(logger, "isEnabledFor", lambda _level: True):
        run.train(150)
        assert run.relaxed.metrics()["iterations"] == 150
        run.train(50)
    run.relaxed.detach()
    return lines


@pytest.mark.slow
def test_rank_0_logs_a_line_every_100_iterations(pool: Pool) -> None:
    (first, second), none = pool.run(logged, 2)
    assert not none and first.startswith("step 100: waited ") and second.startswith("step 200: waited ")
    assert second.endswith("the network or slower ranks, sent 100% of DDP's bytes, drift 0, staleness 0, members 2")


def waited(rank: int, _workers: int) -> Any:
    """Rank 1 pauses until rank 0 waits for it. Return the metrics, and the seconds of the pause."""
    run, store = Run(loops.EXACT, rank), dist.distributed_c10d._get_default_store()
    run.train(1)
    before = run.relaxed.stats()["exposed_seconds"]
    run.relaxed.metrics()
    while_waiting(run.relaxed, lambda: store.set("waits", ""))
    start = time.perf_counter()
    until(lambda: rank == 0 or store.check(["waits"]))
    pause = time.perf_counter() - start
    run.train(1)
    metrics, exposed = run.relaxed.metrics(), run.relaxed.stats()["exposed_seconds"] - before
    assert metrics["wait_fraction"] * metrics["seconds"] == pytest.approx(exposed)
    run.relaxed.detach()
    return metrics, pause


def test_a_pause_of_a_worker_is_not_counted_as_its_wait(pool: Pool) -> None:
    (early, _), (late, pause) = pool.run(waited, 2)
    assert 0 < early["wait_fraction"] <= 1 and (1 - late["wait_fraction"]) * late["seconds"] >= pause


def compared(rank: int, _workers: int) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(loops.EXACT), check_every=2)
    optimizer = loops.sgd(model)
    loops.step(model, optimizer, rank, 0)
    assert "drift" not in model.relaxed.metrics()
    loops.step(model, optimizer, rank, 1)
    assert model.relaxed.metrics()["drift"] == 0
    with model.join():  # ends the comparisons
        loops.step(model, optimizer, rank, 2)
    assert "drift" not in model.relaxed.metrics()
    model.detach()


def test_a_drift_of_0_is_reported_only_if_the_weights_were_compared(pool: Pool) -> None:
    pool.run(compared, 2)


def true_drift(weights: list[torch.Tensor], workers: int) -> float:
    replicas = torch.stack([torch.cat([w.flatten() for w in own]) for own in loops.everywhere(weights, workers)])
    return float((replicas - replicas.mean(0)).norm() / replicas.norm())


def drifted(rank: int, workers: int, spec: str, measured_after: int) -> None:
    run = Run(spec, rank, width=500, check_every=10)
    run.train(measured_after - 1)
    assert "drift" not in run.relaxed.metrics()
    run.train(1)
    assert run.relaxed.metrics()["drift"] == pytest.approx(true_drift(run.stepped, workers), rel=0.2)
    run.relaxed.detach()


@pytest.mark.parametrize(("spec", "measured_after"), [(LOCAL, 10), (DILOCO, 12), (GOSSIP, 10)])
def test_drift_is_the_distance_of_the_replicas_before_an_exchange(pool: Pool, spec: str, measured_after: int) -> None:
    pool.run(drifted, 3, spec, measured_after)


def asynchronous(rank: int, workers: int, folder: str) -> None:
    """The workers make different numbers of steps."""
    run = Run(ASYNCHRONOUS, rank, check_every=10)
    with run.relaxed.record(folder):
        for _ in range(20 + 10 * rank):
            run.train(1)
            time.sleep(0.005)
        with run.relaxed.consensus():  # applies a result for certain
            dist.barrier()
        metrics = run.relaxed.metrics()
    events = [json.loads(line) for line in Path(folder, f"rank{rank}.jsonl").read_text().splitlines()]
    starts = {e["round"]: e["t"] for e in events if e["event"] == "start"}
    ages = [e["t"] - starts[e["round"]] for e in events if e["event"] in ("apply", "flush")]
    assert metrics["staleness"] == pytest.approx(sum(ages) / len(ages)) and "drift" not in metrics
    run.relaxed.detach()


def test_an_asynchronous_plan_has_a_staleness_and_no_drift(pool: Pool, tmp_path: Path) -> None:
    pool.run(asynchronous, 2, str(tmp_path))


# --- bytes


def written() -> int:
    """The bytes that this process has written, as the kernel counts them. Here nearly all go to sockets."""
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


def sent(rank: int, workers: int, spec: str) -> None:
    loops.plan(spec)  # compiling writes files
    Run(spec, rank).relaxed.detach()  # and so may the first attach
    before = written()
    run = Run(spec, rank, width=20_000, seed=rank)  # attach has to send the weights of rank 0
    run.train(6)
    with run.relaxed.consensus():
        pass
    run.relaxed.detach()
    metrics, measured = run.relaxed.metrics(), written() - before
    assert metrics["bytes_sent"] == pytest.approx(measured, rel=0.02)
    before = written()
    dist.all_reduce(torch.zeros(sum(p.numel() for p in run.model.parameters())))
    assert metrics["bytes_fraction"] == pytest.approx(measured / (6 * (written() - before)), rel=0.02)


@pytest.mark.parametrize("spec", one_in(3, FAMILIES))
def test_all_bytes_that_leave_the_process_are_counted(pool: Pool, spec: str) -> None:
    pool.run(sent, 3, spec)


# --- compression error

Codec = Callable[[torch.Tensor], torch.Tensor]


def half(x: torch.Tensor) -> torch.Tensor:
    return x.half().float()


def largest(x: torch.Tensor) -> torch.Tensor:
    """Keep the two largest elements."""
    return x * (x.abs() >= x.abs().flatten().topk(2).values[-1])


def check_errors(run: Run, values: list[torch.Tensor], errors: list[torch.Tensor]) -> None:
    metrics, names = run.relaxed.metrics(), [name for name, _ in run.model.named_parameters()]
    run.relaxed.detach()
    norms = torch.tensor([[e.norm(), v.norm()] for e, v in zip(errors, values, strict=True)])
    ratios = norms[:, 0] / norms[:, 1]
    assert metrics["compression_error"] == pytest.approx(float(norms[:, 0].norm() / norms[:, 1].norm()), rel=1e-3)
    assert metrics["worst_compression_error"] == pytest.approx(float(ratios.max()), rel=1e-3)
    assert all(isinstance(value, int | float) for value in metrics.values())
    assert f" in {names[ratios.argmax()]})" in log_line(run.relaxed._worker.metrics.of_interval("log", None))


def own_gradients(run: Run) -> Any:
    alone = loops.bare_copy(run.model)
    loops.backward(alone, run.rank, run.t)
    return loops.gradients(alone)


def compressed_gradients(rank: int, _workers: int, settings: str, codec: Codec) -> None:
    run = Run(f"relax gradients {{ {settings} }}", rank, width=300)
    errors = [torch.zeros_like(p) for p in run.model.parameters()]
    for _ in range(50):
        assert "compression_error" not in run.relaxed.metrics()
        values = [g + e if "worker" in settings else g for g, e in zip(own_gradients(run), errors, strict=True)]
        errors = [x - codec(x) for x in values]
        run.train(1)
    run.relaxed.state_dict()  # waits for a delayed exchange
    check_errors(run, values, errors)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "codec"), [("compress = fp16, delay = 1", half), ("compress = topk(2), feedback = worker", largest)]
)
def test_the_compression_error_of_gradients(pool: Pool, settings: str, codec: Codec) -> None:
    pool.run(compressed_gradients, 2, settings, codec)


def compressed_round(rank: int, _workers: int, spec: str, codec: Codec, from_start: bool) -> None:
    run = Run(spec, rank, width=300)
    first = loops.weights(run.model)
    run.train(50)
    values = [a - w if from_start else w for a, w in zip(first, run.stepped, strict=True)]
    check_errors(run, values, [x - codec(x) for x in values])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "codec", "from_start"),
    [
        ("relax with diloco { compress = fp16 }", half, True),
        ("relax with sparseloco { period = 50, compress = topk(2) }", largest, True),
        ("algorithm a() { step weight = mix(weight, ring, compress = fp16) }\nrelax with a", half, False),
    ],
)
def test_the_compression_error_of_a_program(pool: Pool, spec: str, codec: Codec, from_start: bool) -> None:
    pool.run(compressed_round, 2, spec, codec, from_start)


def measured(rank: int, _workers: int, spec: str) -> float:
    run = Run(spec, rank, width=300)
    for _ in range(60):
        run.train(1)
        if "async" in spec:
            run.relaxed.state_dict()  # completes a round
    error = run.relaxed.metrics()["compression_error"]
    run.relaxed.detach()
    return float(error)


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["bagua_minmax", "async_bytegrad"])
def test_other_routes_have_the_error_of_8_bits(pool: Pool, spec: str) -> None:
    assert all(1e-3 < error < 5e-2 for error in pool.run(measured, 3, spec))
