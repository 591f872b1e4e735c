"""The route `hierarchy`: messages within a node are uncompressed, messages between nodes are encoded.

Ranks are numbered node by node, with `local_size` workers on each. Each chunk has a leader on each node: the worker
with the same local rank as the owner of the chunk. So all workers of a node share the traffic to other nodes, and each
of them talks to one worker of each other node.

With a single node nothing is encoded. The leader of a chunk is then its owner, and all workers receive the exact mean.
"""

from __future__ import annotations

from dataclasses import dataclass

from relaxc.protocol.collectives.operations import (
    NUMBERS,
    Kernel,
    Message,
    Phase,
    Receive,
    Route,
    RouteOperation,
    Run,
    Send,
)

CONTRIBUTION, NODE_SUM, ENCODED_SUM, RESULT = range(4)
"""Stages of a message: a worker's values, the sum of a node, the encoded sum, the encoded result."""


def hierarchy(local_size: int) -> Route:
    """The route for nodes with `local_size` workers."""
    return Route(
        "hierarchy",
        lambda rank, workers: _phases(_Position(rank, workers, local_size)),
        _kernels,
        tags=lambda workers: max(2, 2 * workers // local_size),
        encodings=lambda workers: 2 if workers > local_size else 0,
        sentences=_SENTENCES,
        local_size=local_size,
    )


_SENTENCES = (
    "{when} sends each chunk uncompressed to the worker of its node that leads the chunk",
    "each leader adds the values of its node in rank order, encodes the sum ({code}) and sends it to the chunk's owner",
    "each owner decodes the sums of all nodes, adds them in order, divides, and encodes the mean",
    "the owner sends the encoded mean to the leader on each node, which forwards it; all workers decode the same bytes",
)


def _kernels(feedback: str) -> tuple[Kernel, ...]:
    worker, both = feedback in ("worker", "both"), feedback == "both"
    return (
        _kernel("copy", "none", makes_exact=True),
        _kernel("add", "many", takes_exact=True, makes_exact=True),
        _kernel("encode_for_owner", "one", residual=worker, contributes=True, takes_exact=True),
        _kernel("combine", "many", averages=True, residual=both, owner=True),
        _kernel("spread", "one", decodes=True),
        # with a single node
        _kernel("average_in_node", "many", averages=True, takes_exact=True, makes_exact=True),
        _kernel("copy_back", "one", decodes=True, takes_exact=True),
    )


def _kernel(name: str, inputs: str, **properties: bool) -> Kernel:
    defaults = {"averages": False, "residual": False, "owner": False}
    return Kernel(name, inputs, **(defaults | properties))


@dataclass(frozen=True)
class _Position:
    """The position of a worker among the nodes.

    Lists of other workers begin with the next one, so that not all workers send to the same one first.
    """

    rank: int
    workers: int
    local_size: int

    @property
    def node(self) -> int:
        return self.rank // self.local_size

    @property
    def nodes(self) -> int:
        return self.workers // self.local_size

    def chunks_led_by(self, worker: int) -> list[int]:
        """The chunks that a worker leads on its node, in the order in which it handles them. Its own chunk is last."""
        return [(worker + d * self.local_size) % self.workers for d in range(1, self.nodes + 1)]

    @property
    def node_ranks(self) -> range:
        """All workers of this node."""
        return range(self.node * self.local_size, (self.node + 1) * self.local_size)

    @property
    def local_peers(self) -> list[int]:
        """The other workers of this node."""
        start = self.node * self.local_size
        return [start + (self.rank + d) % self.local_size for d in range(1, self.local_size)]

    @property
    def remote_peers(self) -> list[int]:
        """The workers with this local rank on the other nodes. They lead the same chunks there."""
        return [(self.rank + d * self.local_size) % self.workers for d in range(1, self.nodes)]

    def local_tag(self, chunk: int, back: bool) -> int:
        """The tag of a chunk within the node: on the way to its leader, or back with the result."""
        return chunk // self.local_size + back * self.nodes


TO_OWNER, FROM_OWNER = 0, 1
"""Tags between nodes. They may equal local tags, which belong to other pairs of workers."""


def _phases(at: _Position) -> tuple[Phase, ...]:
    if at.nodes == 1:
        return _send_to_leaders(at), _reduce_in_node(at), _receive_in_node(at)
    return _send_to_leaders(at), _encode_for_owner(at), _reduce_as_owner(at), _forward_results(at), _receive_results(at)


def _send_to_leaders(at: _Position) -> Phase:
    operations: list[RouteOperation] = []
    for peer in [*at.local_peers, at.rank]:
        for chunk in at.chunks_led_by(peer):
            contribution = Message(CONTRIBUTION, chunk, NUMBERS)
            operations.append(Run("copy", chunk, output=contribution))
            if peer != at.rank:
                operations.append(Send(contribution, at.rank, peer, at.local_tag(chunk, back=False)))
    return tuple(operations)


def _reduce(at: _Position, kernel: str, chunk: int) -> tuple[list[RouteOperation], Message]:
    """Receive the contributions of this node and add them in rank order."""
    contribution, total = Message(CONTRIBUTION, chunk, NUMBERS), Message(NODE_SUM, chunk, NUMBERS)
    receives: list[RouteOperation] = [
        Receive(contribution, peer, peer, at.local_tag(chunk, back=False)) for peer in at.local_peers
    ]
    return [
        *receives,
        Run(kernel, chunk, tuple((worker, contribution) for worker in at.node_ranks), total),
    ], total


def _encode_for_owner(at: _Position) -> Phase:
    """Encode the node's sums and send them to the owners. The chunk that this worker owns comes last, so that the other
    messages are on their way meanwhile."""
    operations: list[RouteOperation] = []
    for owner in [*at.remote_peers, at.rank]:
        reduce, total = _reduce(at, "add", owner)
        encoded = Message(ENCODED_SUM, owner)
        operations += [*reduce, Run("encode_for_owner", owner, ((at.rank, total),), encoded)]
        if owner != at.rank:
            operations.append(Send(encoded, at.rank, owner, TO_OWNER))
    return tuple(operations)


def _reduce_as_owner(at: _Position) -> Phase:
    encoded, result = Message(ENCODED_SUM, at.rank), Message(RESULT, at.rank)
    leaders = sorted([at.rank, *at.remote_peers])
    operations: list[RouteOperation] = [Receive(encoded, peer, peer, TO_OWNER) for peer in at.remote_peers]
    operations.append(Run("combine", at.rank, tuple((leader, encoded) for leader in leaders), result))
    operations += [Send(result, at.rank, peer, FROM_OWNER) for peer in at.remote_peers]
    return (*operations, *_forward(at, result, "spread"))


def _forward(at: _Position, result: Message, kernel: str) -> list[RouteOperation]:
    """Send a result to the other workers of the node, and decode it here."""
    owner = result.chunk
    sends = [Send(result, owner, peer, at.local_tag(owner, back=True)) for peer in at.local_peers]
    return [*sends, Run(kernel, owner, ((owner, result),))]


def _forward_results(at: _Position) -> Phase:
    """Receive the results of the chunks that this worker leads, and forward them in the node. Then receive the results
    that the other workers of the node own."""
    operations: list[RouteOperation] = []
    for owner in at.remote_peers:
        result = Message(RESULT, owner)
        operations += [Receive(result, owner, owner, FROM_OWNER), *_forward(at, result, "spread")]
    return (*operations, *_receive_from_leaders(at, "spread", [Message(RESULT, peer) for peer in at.local_peers]))


def _receive_results(at: _Position) -> Phase:
    """Receive the results that the other workers of the node have forwarded."""
    chunks = [chunk for leader in at.local_peers for chunk in at.chunks_led_by(leader) if chunk != leader]
    return _receive_from_leaders(at, "spread", [Message(RESULT, chunk) for chunk in chunks])


def _receive_from_leaders(at: _Position, kernel: str, results: list[Message]) -> Phase:
    """Receive each result from the worker of this node that leads its chunk, and decode it."""
    operations: list[RouteOperation] = []
    for result in results:
        chunk = result.chunk
        leader = at.node_ranks[chunk % at.local_size]
        operations.append(Receive(result, chunk, leader, at.local_tag(chunk, back=True)))
        operations.append(Run(kernel, chunk, ((chunk, result),)))
    return tuple(operations)


def _reduce_in_node(at: _Position) -> Phase:
    reduce, mean = _reduce(at, "average_in_node", at.rank)
    return (*reduce, *_forward(at, mean, "copy_back"))


def _receive_in_node(at: _Position) -> Phase:
    return _receive_from_leaders(at, "copy_back", [Message(NODE_SUM, peer, NUMBERS) for peer in at.local_peers])
