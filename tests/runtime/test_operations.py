"""The Operations and Engine of the runtime without a compiler: kernels and exchanges are written by hand, so the
expected results are known exactly."""

import os
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Any

import manual_plans as by_hand
import pytest
import torch
from cases import pairs
from pool import Pool
from waiting import HANG, until

from relaxc.build.runtime_library import load_runtime
from relaxc.comm.process_groups import make_groups
from relaxc.comm.rendezvous import rendezvous_of
from relaxc.plan.manifest import ExchangePlan, TransferPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.random_numbers import ALL_RANKS, message_key
from relaxc.plan.schedule.transfers import Action, Area, TransferSchedule, schedule_transfer
from relaxc.worker.exchange.messages import buffers_of, runtime_piece

MEMBERS = [Parameter(0, "a", (1300,), "f32"), Parameter(1, "b", (7,), "f32"), Parameter(2, "c", (2100,), "f32")]
ELEMENTS = sum(p.elements for p in MEMBERS)
OFFSETS = {0: 0, 1: 1300, 2: 1307}
PIECE_BYTES = 4000
SEED = 7


class Watch:
    """Records the reports of the runtime."""

    def __init__(self) -> None:
        self.waits = 0
        self.groups: Any = None

    def on_wait(self, _seconds: float, _peer: int) -> None:
        self.waits += 1

    def on_failure(self, iteration: int, bucket: int, peer: int, what: str) -> None:
        raise ConnectionError(f"iteration {iteration} bucket {bucket} peer {peer}: {what}")


def operations(watch: Watch | None = None) -> Any:
    groups = make_groups(rendezvous_of(None), HANG, {"gradients": 1})
    watch = watch or Watch()
    watch.groups = groups
    torch.distributed.barrier()  # no worker may leave the group while another still connects
    runtime = load_runtime()
    made = runtime.Engine(
        runtime.Channel(groups.by_channel["gradients"][0]),
        groups.rank,
        groups.workers,
        SEED,
        str(by_hand.library()),
        watch,
    )
    return made, runtime


class Bucket:
    """One bucket of an exchange with its buffer, messages and pieces. The kernels are `encode` and `gather`."""

    def __init__(
        self, made: Any, runtime: ModuleType, transfer: TransferPlan, schedule: TransferSchedule, buffer: torch.Tensor
    ) -> None:
        self.made, self.runtime, self.buffer, self.schedule = made, runtime, buffer, schedule
        self.messages = [
            buffers_of(piece, {area: torch.zeros(piece.areas[area], dtype=torch.uint8) for area in Area})
            for piece in schedule.pieces
        ]
        if schedule.dense_bytes:
            self.pieces = [runtime.Piece(0, sum=buffer)]
        else:
            self.pieces = [
                runtime_piece(piece, buffers, lambda a, b=buffers: self.call(a, b))
                for piece, buffers in zip(schedule.pieces, self.messages, strict=True)
            ]
        decode_kernel = "decode" if transfer.exchange.kind == "mean" and not transfer.exchange.encoded else "gather"
        self.encodes = [
            self._made("encode", c.ranges, [], self.messages[c.piece][c.buffers[0]]) for c in schedule.encodes
        ]
        self.decodes = [
            self._made(decode_kernel, c.ranges, [self.messages[c.piece][b] for b in c.buffers], None)
            for c in schedule.decodes
        ]

    def call(self, action: Action, buffers: Sequence[torch.Tensor]) -> Any:
        assert action.kernel is not None
        inputs = [buffers[b] for b in action.inputs]
        output = buffers[action.buffer] if action.buffer >= 0 else None
        return self._made(action.kernel.name, action.ranges, inputs, output)

    def _made(self, symbol: str, ranges: Any, inputs: list[torch.Tensor], output: torch.Tensor | None) -> Any:
        count = len(by_hand.OPERANDS[symbol])
        segments = [
            self.runtime.Segment(
                r.parameter, r.first, r.elements,
                [self.runtime.Operand("buffer", self.buffer, OFFSETS[r.parameter] + r.first)] * count,
            )
            for r in ranges
        ]  # fmt: skip
        return self.made.call(symbol, f"relaxc::{symbol}/bucket0", segments, inputs, output)


def buffer_of(rank: int, iteration: int = 0) -> torch.Tensor:
    return torch.arange(ELEMENTS, dtype=torch.float32) * (rank + 1) + iteration


def exchanged(rank: int, workers: int, exchange: ExchangePlan, kinds: tuple[str, str]) -> dict[str, Any]:
    made, runtime = operations()
    transfer = by_hand.transfer(exchange, *kinds)
    schedule = schedule_transfer(transfer, MEMBERS, 0, workers, rank, PIECE_BYTES)
    buffer = torch.zeros(ELEMENTS)
    bucket = Bucket(made, runtime, transfer, schedule, buffer)
    job = made.make_exchange(bucket.pieces)
    results = []
    for iteration in range(3):
        made.wait_reusable(job)
        buffer.copy_(buffer_of(rank, iteration))
        made.run(bucket.encodes, iteration, [])
        made.start(job, iteration)
        made.wait(job)
        made.run(bucket.decodes, iteration, [])
        results.append(buffer.clone())
    made.drain()
    counters = made.counters()
    made.stop()
    return {"results": results, "counters": counters, "sent": schedule.sent_bytes, "pieces": len(bucket.pieces)}


MEAN = by_hand.exchange(codec=by_hand.EXACT)
CASES = {
    "all": (MEAN, ("buffer", "buffer")),
    "all by fused kernels": (MEAN, ("message", "message")),
    "all, received into a buffer": (MEAN, ("message", "buffer")),
    "sum of codes": (by_hand.exchange("sum", by_hand.EXACT, encoded=True), ("buffer", "buffer")),
    "sum of codes by fused kernels": (by_hand.exchange("sum", by_hand.EXACT, encoded=True), ("message", "message")),
    "dense": (by_hand.exchange("sum"), ("buffer", "buffer")),
}


@pytest.mark.parametrize(("case", "workers"), pairs(CASES, (3, 4, 1, 2)))
def test_exchanges(pool: Pool, case: str, workers: int) -> None:
    exchange, kinds = CASES[case]
    for answer in pool.run(exchanged, workers, exchange, kinds):
        for iteration, result in enumerate(answer["results"]):
            total = sum((buffer_of(rank, iteration).double() for rank in range(workers)), torch.zeros(()).double())
            expected = total / workers if exchange.kind == "mean" else total
            torch.testing.assert_close(result, expected.float(), rtol=1e-6, atol=0)
        assert answer["counters"]["bytes_sent"] == 3 * answer["sent"]
        assert answer["counters"]["exchanges"] == 3
        assert exchange.codec is None or answer["pieces"] > 2 or workers > 2


def mixed(rank: int, workers: int) -> list[torch.Tensor]:
    """The peers change: in even rounds each worker sends to the previous one, in odd rounds to the next one."""
    made, runtime = operations()
    transfer = by_hand.transfer(by_hand.exchange("mix", by_hand.EXACT))
    buffer = buffer_of(rank)
    jobs = []
    for step in (1, -1):
        to, source = (rank + step) % workers, (rank - step) % workers
        schedule = schedule_transfer(
            transfer, MEMBERS, 0, workers, rank, PIECE_BYTES, targets=[to], sources=[source, rank]
        )
        jobs.append((made.make_exchange(Bucket(made, runtime, transfer, schedule, buffer).pieces), source))
    results = []
    for round_ in range(6):
        job, source = jobs[round_ % 2]
        weights = [0.25 if peer == rank else 0.75 for peer in sorted({rank, source})] if workers > 1 else [1.0]
        made.start(job, round_, weights=weights)
        made.wait(job)
        results.append(buffer.clone())
    made.drain()  # this worker may have its result while its sends are still in flight
    made.stop()
    return results


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_a_mix_whose_peers_change(pool: Pool, workers: int) -> None:
    answers = pool.run(mixed, workers)
    now = [buffer_of(rank) for rank in range(workers)]
    for round_ in range(6):
        step = 1 if round_ % 2 == 0 else -1
        if workers > 1:
            now = [0.25 * now[rank] + 0.75 * now[(rank - step) % workers] for rank in range(workers)]
        for rank in range(workers):
            torch.testing.assert_close(answers[rank][round_], now[rank], rtol=1e-6, atol=0)


def held(rank: int, workers: int) -> tuple[bool, bool, list[torch.Tensor]]:
    """Release buckets one by one. The second exchange waits for the first."""
    made, runtime = operations()
    buffers = [torch.full((5,), rank + 1.0 + 10 * b) for b in range(3)]
    job = made.make_exchange([runtime.Piece(b, sum=buffer) for b, buffer in enumerate(buffers)])
    other = torch.ones(2)
    second = made.make_exchange([runtime.Piece(0, sum=other)])
    made.start(job, 4, deferred=True)
    made.start(second, 4)
    made.mark_ready(job, 0)
    with pytest.raises(RuntimeError, match="while bucket 1 is deferred"):
        made.wait(job, 0)
    made.mark_ready(job, 1)
    time.sleep(0.1)
    before = made.is_done(job), made.is_done(second)
    made.mark_ready(job, 2)
    made.wait(job, 0)
    made.wait(second)
    made.wait(job)
    made.drain()
    made.stop()
    return (*before, [*buffers, other])


def test_a_held_job_waits_for_each_bucket(pool: Pool) -> None:
    for first, second, values in pool.run(held, 2):
        assert not first and not second
        assert [v[0].item() for v in values] == [3.0, 23.0, 43.0, 2.0]


def with_gaps(rank: int, _workers: int) -> list[float]:
    """Of the buckets 0 to 5 only 1 and 4 have something to exchange."""
    made, runtime = operations()
    buffers = [torch.full((3,), rank + b * 10.0) for b in (1, 4)]
    job = made.make_exchange([runtime.Piece(b, sum=buffer) for b, buffer in zip((1, 4), buffers, strict=True)])
    nothing = made.make_exchange([])
    for started in (job, nothing):
        made.start(started, 0, deferred=True)
        for bucket in (5, 4, 1):
            made.mark_ready(started, bucket)
        for bucket in (0, 1, 4, 5, -1):
            made.wait(started, bucket)
    made.drain()
    made.stop()
    return [buffer[0].item() for buffer in buffers]


def test_buckets_without_pieces(pool: Pool) -> None:
    assert pool.run(with_gaps, 2) == [[21.0, 81.0]] * 2


def operands(_rank: int, _workers: int) -> dict[str, Any]:
    made, runtime = operations()
    weight = torch.nn.Parameter(torch.arange(6.0).reshape(2, 3))
    parameter = runtime.GradientSource(weight)
    ones = torch.ones(6)

    def add(target: str, source: str) -> Any:
        found = {
            "weight": runtime.Operand("weight", parameter, written=target == "weight"),
            "gradient": runtime.Operand("gradient", parameter, written=target == "gradient"),
            "ones": runtime.Operand("buffer", ones, 2),
            "out": runtime.Operand("buffer", out, 2),
        }
        return made.call("add", "relaxc::add/bucket3", [runtime.Segment(0, 2, 4, [found[target], found[source]])])

    out = torch.zeros(6)
    result: dict[str, Any] = {}
    step = add("weight", "ones")
    version = weight._version
    step.run(0, [0.5])
    result["first"], result["bumped"] = weight.detach().clone(), weight._version > version
    weight.data = torch.zeros(2, 3)
    step.run(0, [2.0])
    result["swapped"] = weight.detach().clone()
    add("out", "gradient").run(0, [1.0])
    result["absent"], result["still absent"] = out.clone(), parameter.grad is None
    parameter.grad = torch.arange(6.0).reshape(3, 2).t()
    add("out", "gradient").run(0, [1.0])
    result["strided"], result["order"] = out.clone(), parameter.grad.stride()
    parameter.grad = None
    add("gradient", "ones").run(0, [3.0])
    result["created"] = parameter.grad
    weight.data = torch.zeros(2, 3, dtype=torch.float64)
    with pytest.raises(RuntimeError, match="replaced by a tensor of another"):
        step.run(0, [1.0])
    out = torch.zeros(6, device="meta")
    with pytest.raises(RuntimeError, match="relaxc::add/bucket3 runs on cpu, and got a tensor on meta"):
        add("out", "ones").run(0, [1.0])
    made.stop()
    return result


def test_operands(pool: Pool) -> None:
    (got,) = pool.run(operands, 1)
    assert got["first"].flatten().tolist() == [0, 1, 2.5, 3.5, 4.5, 5.5]
    assert got["bumped"]
    assert got["swapped"].flatten().tolist() == [0, 0, 2, 2, 2, 2]
    assert got["absent"].tolist() == [0] * 6 and got["still absent"]
    # the gradient as a matrix is [[0, 2, 4], [1, 3, 5]]
    assert got["strided"].tolist() == [0, 0, 4, 1, 3, 5] and got["order"] == (3, 1)
    assert got["created"].flatten().tolist() == [0, 0, 3, 3, 3, 3]


def told(rank: int, _workers: int) -> dict[str, Any]:
    """Return the arguments of kernels, and the ranges that a profiler sees."""
    made, runtime = operations()
    result: dict[str, Any] = {}
    for owner in (False, True):
        out = torch.zeros(9, dtype=torch.float64)
        segments = [
            runtime.Segment(5, 512, 3, [runtime.Operand("buffer", out)]),
            runtime.Segment(9, 0, 8, [runtime.Operand("buffer", out)]),
        ]
        call = made.call("tell", "relaxc::tell/bucket1", segments, encoding_id=6, owner=owner)
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            made.run([call], 11, [])
        result["owner" if owner else "own"] = out.tolist()
    result["range"] = [e.key for e in profile.key_averages() if e.key.startswith("relaxc")]
    gather = made.call("gather", "relaxc::gather/bucket0", [], [torch.zeros(4, dtype=torch.uint8)])
    with pytest.raises(ValueError, match="2 weights for 1 messages"):
        gather.run(0, [], [0.5, 0.5])
    with pytest.raises(RuntimeError, match="no kernel nothing"):
        made.call("nothing", "", [])
    with pytest.raises(ValueError, match="order of their buckets"):
        made.make_exchange([runtime.Piece(1, sum=torch.zeros(1)), runtime.Piece(0, sum=torch.zeros(1))])
    made.stop()
    return result


def test_arguments_of_kernels(pool: Pool) -> None:
    for rank, got in enumerate(pool.run(told, 2)):
        for kind, key in (("own", message_key(SEED, 11, 6, rank)), ("owner", message_key(SEED, 11, 7, ALL_RANKS))):
            assert got[kind] == [int(key) >> 32, int(key) & 0xFFFFFFFF, 2, 5, 512, 3, 9, 0, 8]
        assert got["range"] == ["relaxc::tell/bucket1"]


class TimingOut(Watch):
    """Closes the connections during a wait, as Gloo does at its timeout."""

    def on_wait(self, _seconds: float, _peer: int) -> None:
        self.groups.abort()


def abandoned(rank: int, _workers: int) -> str:
    made, runtime = operations(TimingOut())
    job = made.make_exchange([runtime.Piece(3, [torch.zeros(4, dtype=torch.uint8)], [[action(runtime, rank)]])])
    if rank == 1:  # never starts
        try:
            made.wait(job)
            return "returned"
        finally:
            torch.distributed.barrier()
            made.stop()
    made.start(job, 12)
    try:
        made.wait(job)
    except ConnectionError as error:
        return str(error)
    finally:
        torch.distributed.barrier()
        made.stop()
    return "no error"


def action(runtime: ModuleType, rank: int) -> Any:
    return runtime.Action("receive", buffer=0, peer=1 - rank, tag=0)


def test_a_missing_worker_is_named(pool: Pool) -> None:
    first, second = pool.run(abandoned, 2)
    assert first.startswith("iteration 12 bucket 3 peer 1: ")
    assert second == "returned"


class Impatient(Watch):
    """Raises once while waiting, as a signal handler would."""

    def on_wait(self, seconds: float, peer: int) -> None:
        super().on_wait(seconds, peer)
        if self.waits == 1:
            raise KeyboardInterrupt


def interrupted(rank: int, _workers: int) -> tuple[bool, float]:
    """The exchange continues after an interrupted wait."""
    made, runtime = operations(watch=Impatient())
    values = torch.ones(1)
    job = made.make_exchange([runtime.Piece(0, sum=values)])
    seen = rank == 1
    store = torch.distributed.distributed_c10d._get_default_store()
    until(lambda: rank == 0 or store.check(["interrupted"]))
    made.start(job, 0)
    try:
        made.wait(job)
    except KeyboardInterrupt:
        seen = True
        store.set("interrupted", "")
    made.wait(job)
    made.drain()
    made.stop()
    with pytest.raises(RuntimeError, match="has ended"):
        made.start(job, 1)
    return seen, values.item()


def test_a_wait_can_be_interrupted(pool: Pool) -> None:
    assert pool.run(interrupted, 2) == [(True, 2.0), (True, 2.0)]


def forked(rank: int, _workers: int) -> int:
    """A child process destroys its copy while the thread of its parent works."""
    made, runtime = operations()
    values = torch.ones(1)
    job = made.make_exchange([runtime.Piece(0, sum=values)])
    made.start(job, 0, deferred=True)
    child = os.fork()
    if child == 0:
        del made
        os._exit(0)
    _pid, status = os.waitpid(child, 0)
    made.mark_ready(job, 0)
    made.wait(job)
    made.drain()
    made.stop()
    return status + int(values.item())


def test_a_forked_child_can_end(pool: Pool) -> None:
    assert pool.run(forked, 2) == [2, 2]
