"""Asynchronous workers in the interpreter: comparisons with independent simulations, and replays of records."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import references.asynchronous as reference
from folders import ROOT
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Program
from relaxc.compiler.reference.async_schedule import APPLY, WAIT, AsyncRound, FixedDelay, Peers
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.reference.replay import Workers, read_record
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter
from relaxc.plan.random_numbers import message_key, parameter_keys
from relaxc.plan.topology.mixing import weights
from relaxc.plan.topology.topology import Topology

SIZE, RATE = 6, 0.1
PARAMETERS = [Parameter(0, "p", (SIZE,), "f64")]
SPECS = ROOT / "specs"


class Descent:
    def step(self, worker: int, parameter: Parameter, weight: Any, grad: Any) -> Any:
        return weight - RATE * grad

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return RATE

    def state(self, worker: int, parameter: Parameter, name: str) -> Any:
        raise KeyError(name)


class Recorder(FixedDelay):
    """Applies each exchange after a delay that depends on its worker and round, and records the events."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: dict[int, list[dict[str, Any]]] = {}

    def note(self, exchange: AsyncRound, event: str, t: int, peers: Peers | None) -> None:
        line = {"t": t, "body": 0, "parameter": 0, "block": exchange.block, "event": event, "round": exchange.round}
        self.lines.setdefault(exchange.worker, []).append({**line, "peers": [list(p) for p in peers or ()]})

    def started(self, exchange: AsyncRound) -> None:
        super().started(exchange)
        self.note(exchange, "start", exchange.since, ())

    def status(self, exchange: AsyncRound, iteration: int, complete: bool) -> str:
        least = 1 + (exchange.worker + 2 * exchange.round) % 3
        if not complete or iteration - exchange.since < least:
            return WAIT
        self.note(exchange, "apply", iteration, self.peers(exchange) if exchange.neighbours else ())
        return APPLY


def write(recorder: Recorder, path: Path) -> None:
    """Write the events in the format of relaxed.record()."""
    for w, lines in recorder.lines.items():
        first = {**lines[0], "t": 0, "event": "group", "parameters": [0]}
        text = "".join(json.dumps(line) + "\n" for line in [first, *lines])
        (path / f"rank{w}.jsonl").write_text(text)


def program(name: str) -> Program:
    return to_program(pipeline.to_spec(Source.read(SPECS / f"{name}.relax"), {}))


def schedule(workers: int, steps: int) -> list[int]:
    """Return the order in which the workers iterate. Worker 0 is five times slower than the others."""
    return [w for n in range(steps) for w in range(workers) if w or n % 5 == 0]


def pulls(workers: int) -> Any:
    return np.random.default_rng(5).standard_normal((workers, SIZE)) * 0.1


def run(name: str, workers: int, turns: Sequence[int], arrivals: Any) -> Workers:
    start = [np.arange(SIZE) / 10.0]
    made = Workers(program(name), PARAMETERS, workers, arrivals, 3, start, Descent())
    for w in turns:
        made.advance(w, [made.weights(w)[0] - pulls(workers)[w]])
    return made


ALL = ("async_average", "async_bytegrad", "adpsgd", "swarm", "swarm_8bit")


@pytest.mark.parametrize("name", ALL)
def test_a_replay_gives_the_same_bits(name: str, tmp_path: Path) -> None:
    recorder, turns = Recorder(), schedule(4, 50)
    first = run(name, 4, turns, recorder)
    write(recorder, tmp_path)
    again = run(name, 4, turns, read_record(tmp_path, 4))
    for w in range(4):
        assert first.weights(w)[0].tobytes() == again.weights(w)[0].tobytes()
    assert sum(line["event"] == "apply" for line in recorder.lines[1]) >= 1


def test_a_record_of_another_run_is_refused(tmp_path: Path) -> None:
    recorder, turns = Recorder(), schedule(2, 20)
    run("async_average", 2, turns, recorder)
    recorder.lines[1][0]["t"] += 1
    write(recorder, tmp_path)
    with pytest.raises(ValueError, match="worker 1 started round 0 in another iteration"):
        run("async_average", 2, turns, read_record(tmp_path, 2))


def test_a_slow_worker_does_not_block_the_others_with_ready_pairs() -> None:
    recorder = Recorder()
    run("adpsgd", 4, schedule(4, 50), recorder)
    applied = [sum(line["event"] == "apply" for line in recorder.lines[w]) for w in range(4)]
    assert applied[0] < min(applied[1:])


def test_asynchronous_workers_refuse_a_synchronous_exchange() -> None:
    with pytest.raises(ValueError, match="no synchronous exchange"):
        run("dpsgd", 2, [0], FixedDelay())


def test_pairs_preserve_the_sum_over_workers() -> None:
    """Without gradients, the sum is unchanged whenever both peers of each pair have applied their exchange."""
    for name in ("adpsgd", "swarm_8bit"):
        interpreter = Interpreter(program(name), PARAMETERS, 4, 3, [np.zeros(SIZE)], Descent())
        for store in interpreter._stores:
            store.weight[:] = list(pulls(4))
        for _ in range(40):
            interpreter.iterate([[np.zeros(SIZE)] for _ in range(4)])
        after = np.array([w[0] for w in interpreter.weights])
        np.testing.assert_allclose(after.sum(0), pulls(4).sum(0), rtol=1e-9, atol=1e-12)
        assert np.ptp(after, axis=0).max() < np.ptp(pulls(4), axis=0).max()


# --- against plain numpy


SIMULATIONS = {
    "async_average": reference.AsyncAverage, "async_bytegrad": reference.AsyncByteGrad, "adpsgd": reference.AdPsgd,
    "swarm": reference.Swarm, "swarm_8bit": reference.Swarm8bit,
}  # fmt: skip


def moments(recorder: Recorder, workers: int, drawn: bool) -> dict[tuple[int, int], reference.Moment]:
    """Return the recorded events by (worker, iteration). With `drawn`, the peers are those of random_pairs."""
    found: dict[tuple[int, int], reference.Moment] = {}
    for w, lines in recorder.lines.items():
        for line in lines:
            if line["event"] == "start":
                found[w, line["t"]] = reference.Moment(starts=line["round"])
                continue
            peer = tuple(line["peers"][0]) if line["peers"] else None
            if drawn:
                row = weights(Topology("random_pairs"), workers, line["round"], 3, w)
                peer = next(((rank, line["round"]) for rank, _ in row if rank != w), None)
            found[w, line["t"]] = reference.Moment(applies=line["round"], peer=peer)
    return found


def noise(worker: int, round: int) -> Any:
    """The draws of the first encoding of a program (plan/random_numbers.py)."""
    key0, key1 = map(np.uint32, parameter_keys(message_key(3, round, 0, worker), 0))
    mixed = np.arange(SIZE, dtype=np.uint32) ^ key0
    for add in (key1, np.uint32(0)):
        for shift, factor in ((16, 0x7FEB352D), (15, 0x846CA68B)):
            mixed = (mixed ^ (mixed >> np.uint32(shift))) * np.uint32(factor)
        mixed = (mixed ^ (mixed >> np.uint32(16))) + add
    return (mixed >> np.uint32(8)) / 2.0**24


@pytest.mark.parametrize("workers", [2, 3, 4])
@pytest.mark.parametrize("name", ALL)
def test_fifty_steps_are_those_of_plain_numpy(name: str, workers: int) -> None:
    recorder, turns = Recorder(), schedule(workers, 50)
    found = run(name, workers, turns, recorder)
    start = [np.arange(SIZE) / 10.0 for _ in range(workers)]
    made = SIMULATIONS[name](start, RATE, lambda w, x: x - pulls(workers)[w])
    made.noise = noise
    wanted = made.run(turns, moments(recorder, workers, name == "swarm_8bit"))
    assert sum(line["event"] == "apply" for lines in recorder.lines.values() for line in lines) >= 1
    for w in range(workers):
        np.testing.assert_allclose(found.weights(w)[0], wanted[w], rtol=1e-9, atol=1e-12)


def test_relaxed_updates_of_a_single_worker_equal_plain_sgd() -> None:
    """With a rate of 1 and no momentum, the exchange returns the update that the worker has already made."""
    text = "relax updates { delay = async, every = 3, rate = 1, momentum = 0 }"
    made = to_program(pipeline.to_spec(Source("spec", text), {}))
    interpreter = Interpreter(made, PARAMETERS, 1, 3, [np.arange(SIZE) / 10.0], Descent())
    plain = np.arange(SIZE) / 10.0
    for _ in range(20):
        interpreter.iterate([[interpreter.weights[0][0] - pulls(1)[0]]])
        plain = plain - RATE * (plain - pulls(1)[0])
    np.testing.assert_allclose(interpreter.weights[0][0], plain, rtol=1e-12)
