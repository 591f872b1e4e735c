"""The NCCL broadcast by which a host's leader forwards the results that have reached it over Gloo.

Gloo would send each result to each follower: with 8 GPUs, up to 14 times the bytes of the link. NCCL needs the same
launch order on all processes, but a result may arrive at any time. So the training thread broadcasts it when it is due.
Until then only the leader has the result, so a follower's checkpoint lacks it.
"""

from collections.abc import Iterable

import torch

from relaxc.build import native


class IntraHostBroadcast:
    """Broadcasts on `engine`, which connects the processes of the host over NCCL."""

    def __init__(self, engine: native.Engine) -> None:
        self._engine = engine
        self.exposed_seconds = 0.0
        """The time spent in broadcasts. A follower waits for the link here."""

    def run(self, tensors: Iterable[torch.Tensor], iteration: int) -> None:
        """Overwrite the tensors with the leader's values. Collective within the host."""
        engine = self._engine
        before = engine.counters()["exposed_seconds"]
        job = engine.make_exchange([native.Piece.broadcast(tensor) for tensor in tensors if tensor.numel()])
        engine.start(job, iteration)
        engine.wait(job)
        self.exposed_seconds += engine.counters()["exposed_seconds"] - before
