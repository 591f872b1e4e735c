"""Run a schedule of messages with symbols in place of numbers, to check that each worker gets each contribution
once."""

import itertools
from collections import Counter
from dataclasses import dataclass, field, replace

from relaxc.compiler.ir.verifier import VerifyError
from relaxc.plan.routes import (
    GATHER,
    Kernel,
    Message,
    Phase,
    Receive,
    Route,
    RouteOperation,
    Run,
    Send,
    gather_kernels,
    gather_phases,
    gather_tags,
)
from relaxc.plan.topology.mixing import in_neighbours, out_neighbours
from relaxc.plan.topology.registry import unsupported_size
from relaxc.plan.topology.topology import Topology

WORKERS_TRIED = range(1, 9)


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise VerifyError(message)


@dataclass(frozen=True, slots=True)
class SymbolicMessage:
    """An encoded message as a sum: who encoded it, the contributions by worker, and how often it was encoded.

    Messages of different encoders have different bits even if their contributions are equal.
    """

    encoder: tuple[int, Message]
    contributions: tuple[int, ...]
    roundings: int
    averaged: bool


@dataclass
class _Worker:
    rank: int
    phases: tuple[Phase, ...]
    held: dict[tuple[int, Message], SymbolicMessage] = field(default_factory=dict)
    results: dict[int, SymbolicMessage] = field(default_factory=dict)
    made: set[tuple[bool, int]] = field(default_factory=set)
    """The (is owner, chunk) pairs that this worker has encoded. A repeated pair would reuse random numbers."""


def verify_route(route: Route, feedback: str, kernels: tuple[Kernel, ...], kind: str = "mean") -> None:
    """Verify a route for several numbers of workers.

    Every contribution must reach every worker once, and be divided once for a mean and never for a sum. All workers
    must have the same bits, each send must have its receive, the number of encodings must be the stated one, and
    compression errors must be kept where `feedback` says so.
    """
    for workers in WORKERS_TRIED:
        _verify_for(route, feedback, {k.name: k for k in kernels}, workers, kind)


def _verify_for(route: Route, feedback: str, kernels: dict[str, Kernel], workers: int, kind: str) -> None:
    world = [_Worker(rank, route.phases(rank, workers)) for rank in range(workers)]
    _verify_phases(route.name, route.tags, world)
    _run(world, kernels)
    chunks = range(1 if route.name == GATHER else workers)
    for worker in world:
        _require(sorted(worker.results) == list(chunks), f"{route.name}: a chunk never reaches a worker")
    for chunk in chunks:
        results = {worker.results[chunk] for worker in world}
        _require(len(results) == 1, f"{route.name}: workers end with different bits")
        result = results.pop()
        _require(result.contributions == tuple(range(workers)), f"{route.name}: a contribution is lost or doubled")
        _require(result.averaged == (kind == "mean"), f"{route.name}: the sum is not divided, or divided for a sum")
        _require(result.roundings <= route.encodings, f"{route.name}: too many roundings")
    _verify_losses(route, feedback, kernels, world)


def verify_gather(topology: Topology, workers: int, rounds: int = 4, seed: int = 0) -> None:
    """Verify a mix.

    In each round every worker must use its own message and those of its in-neighbours once, and each send must have its
    receive. A topology that does not exist for this number of workers passes.
    """
    if unsupported_size(topology, workers) is not None:
        return
    for round, has_decode_check in itertools.product(range(rounds), (False, True)):
        kernels = {k.name: k for k in gather_kernels("mix", "none", has_decode_check)}
        sources = [in_neighbours(topology, workers, round, seed, rank) for rank in range(workers)]
        destinations = [out_neighbours(topology, workers, round, seed, rank) for rank in range(workers)]
        world = [
            _Worker(rank, gather_phases(rank, sources[rank], destinations[rank], has_decode_check))
            for rank in range(workers)
        ]
        _verify_phases(str(topology), gather_tags(has_decode_check), world)
        _run(world, kernels)
        for worker in world:
            wanted = tuple(sorted({worker.rank, *sources[worker.rank]}))
            _require(worker.results[0].contributions == wanted, f"{topology}: a neighbour is lost or doubled")
            _require(worker.results[0].roundings == 1, f"{topology}: encoded more than once")


def _verify_phases(name: str, tags: int, world: list[_Worker]) -> None:
    """Check the conditions that prevent a deadlock of rounds, and that tags of neighbouring pieces differ."""
    _require(len({len(w.phases) for w in world}) == 1, f"{name}: workers have different numbers of phases")
    sent: dict[tuple[int, int, int], int] = {}
    for kind in (Send, Receive):
        for worker in world:
            for number, phase in enumerate(worker.phases):
                for move in (m for m in phase if isinstance(m, kind)):
                    _require(0 <= move.tag < tags, f"{name}: a tag beyond its number of tags")
                    if isinstance(move, Send):
                        sent[worker.rank, move.peer, move.tag] = number
                    else:
                        before = sent.get((move.peer, worker.rank, move.tag), -1)
                        _require(before < number, f"{name}: a message is received in the phase of its sending")


def _verify_losses(route: Route, feedback: str, kernels: dict[str, Kernel], world: list[_Worker]) -> None:
    """Check that every kernel that encodes keeps its compression error, as `feedback` asks: applied + residual =
    contributed."""
    for worker in world:
        for phase in worker.phases:
            for move in phase:
                if not isinstance(move, Run) or kernels[move.kernel].decodes:
                    continue
                kernel = kernels[move.kernel]
                wanted = feedback == "both" or (feedback == "worker" and kernel.encodes_local_values)
                _require(kernel.residual == wanted, f"{route.name}: {kernel.name} keeps what {feedback} does not say")


Mail = dict[tuple[int, int, int], tuple[Message, SymbolicMessage]]
"""The messages in flight, by (sender, receiver, tag)."""


def _run(world: list[_Worker], kernels: dict[str, Kernel]) -> None:
    """Run the operations of all workers with mailboxes until none can continue."""
    mail: Mail = {}
    used: set[tuple[int, int, int]] = set()
    queues = [[move for phase in worker.phases for move in phase] for worker in world]
    going = True
    while going:
        going = False
        for worker, queue in zip(world, queues, strict=True):
            while queue and _move(worker, queue[0], kernels, mail, used):
                queue.pop(0)
                going = True
    _require(not any(queues), "a receive waits for a message that nobody sends")
    _require(not mail, "a message is sent that nobody receives")


def _move(
    worker: _Worker, move: RouteOperation, kernels: dict[str, Kernel], mail: Mail, used: set[tuple[int, int, int]]
) -> bool:
    match move:
        case Send(message=message, sender=sender, peer=peer, tag=tag):
            key = (worker.rank, peer, tag)
            _require(key not in used, "two messages on one tag between the same workers")
            used.add(key)
            mail[key] = (message, _sent(worker, message, sender, peer))
        case Receive(message=message, sender=sender, peer=peer, tag=tag):
            key = (peer, worker.rank, tag)
            if key not in mail:
                return False
            sent, worker.held[sender, message] = mail.pop(key)
            _require(sent == message, "a receive gets another message than it waits for")
        case Run():
            _kernel(worker, move, kernels[move.kernel])
    return True


def _sent(worker: _Worker, message: Message, sender: int, peer: int) -> SymbolicMessage:
    """Return the message to send. Check that a worker resends only its own values, and only to a peer that asked."""
    if message.kind != "values":
        return worker.held[sender, message]
    _require(sender == worker.rank and message.stage == peer, "retransmitted values have the wrong sender or receiver")
    _require(
        (peer, Message(worker.rank, message.chunk, "check")) in worker.held, "values are sent that nobody asked for"
    )
    return worker.held[worker.rank, Message(0, message.chunk)]


def _checked(worker: _Worker, run: Run, inputs: list[SymbolicMessage]) -> None:
    assert run.output is not None
    _require(run.output.stage == run.inputs[0][0], "the result of a decode check names the wrong sender")
    worker.held[worker.rank, run.output] = inputs[0]


def _kernel(worker: _Worker, run: Run, kernel: Kernel) -> None:
    inputs = [worker.held[key] for key in run.inputs]
    _require(len(inputs) == {"none": 0, "one": 1}.get(kernel.inputs, len(inputs)), f"{kernel.name} gets other inputs")
    _require(not kernel.owner or run.chunk == worker.rank, f"{kernel.name} runs as owner where the chunk is another's")
    if kernel.checks:
        _checked(worker, run, inputs)
        return
    for (sender, _), resent in zip(run.inputs, run.resent, strict=False):
        own = sender == worker.rank and resent is None
        _require(own or (resent is not None and resent in worker.held), "a code is decoded before its values are there")
    if kernel.decodes:
        _require(run.chunk not in worker.results, "a chunk is decoded twice")
        result = _gathered(inputs)
        worker.results[run.chunk] = replace(result, averaged=result.averaged or kernel.averages)
        return
    contributions = Counter(c for symbol in inputs for c in symbol.contributions)
    if kernel.reads_tensor:
        contributions[worker.rank] += 1
    _require(all(count == 1 for count in contributions.values()), "a contribution is added twice")
    _require(not any(s.averaged for s in inputs), "a mean is summed again")
    rounding = 1 + max((s.roundings for s in inputs), default=0)
    _require(run.output is not None, "a kernel that encodes has no message to encode into")
    assert run.output is not None
    key = (kernel.owner, run.chunk)
    _require(key not in worker.made, f"{kernel.name} encodes a chunk under a used dither key")
    worker.made.add(key)
    origin = (worker.rank, run.output)
    worker.held[origin] = SymbolicMessage(origin, tuple(sorted(contributions)), rounding, kernel.averages)


def _gathered(inputs: list[SymbolicMessage]) -> SymbolicMessage:
    """The result of decoding several messages, or the message itself if there is only one."""
    contributions = tuple(sorted(c for symbol in inputs for c in symbol.contributions))
    return SymbolicMessage(inputs[0].encoder, contributions, max(s.roundings for s in inputs), inputs[0].averaged)
