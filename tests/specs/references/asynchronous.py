"""Asynchronous algorithms from their update equations, in plain numpy. They are given the order of iterations, and the
round and peers of each exchange. Shares no code with relaxc."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

Array = Any
Peer = tuple[int, int]
"""(rank, its round)"""


@dataclass(frozen=True)
class Moment:
    """One iteration of a worker: the round that it starts, the round that it applies, and its peers."""

    starts: int | None = None
    applies: int | None = None
    peer: Peer | None = None


Schedule = Mapping[tuple[int, int], Moment]
"""By worker and its iteration."""


@dataclass
class Simulation:
    """`snapshots` are the values that were sent, by (worker, round)."""

    weights: list[Array]
    rate: float
    gradient: Callable[[int, Array], Array]
    snapshots: dict[tuple[int, int], Array] = field(default_factory=dict)
    means: dict[int, Array] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """A hook for the additional state of an algorithm."""

    def run(self, turns: Sequence[int], schedule: Schedule) -> list[Array]:
        done = [0] * len(self.weights)
        for w in turns:
            self.turn(w, schedule.get((w, done[w]), Moment()))
            done[w] += 1
        return self.weights

    def turn(self, w: int, moment: Moment) -> None:
        """Step, then start or apply an exchange."""
        self.weights[w] = self.weights[w] - self.rate * self.gradient(w, self.weights[w])
        self.exchange(w, moment)

    def exchange(self, w: int, moment: Moment) -> None:
        if moment.applies is not None:
            self.apply(w, moment)
        if moment.starts is not None:
            self.snapshots[w, moment.starts] = self.weights[w].copy()

    def apply(self, w: int, moment: Moment) -> None:
        raise NotImplementedError


class AsyncAverage(Simulation):
    """x += average of the snapshots - own snapshot"""

    def apply(self, w: int, moment: Moment) -> None:
        round = moment.applies
        average = sum(self.snapshots[v, round] for v in range(len(self.weights))) / len(self.weights)
        self.weights[w] = self.weights[w] + average - self.snapshots[w, round]


class Swarm(Simulation):
    """x += (S_i + S_j) / 2 - S_i"""

    def apply(self, w: int, moment: Moment) -> None:
        own = self.snapshots[w, moment.applies]
        other = own if moment.peer is None else self.snapshots[moment.peer]
        self.weights[w] = self.weights[w] + (own + other) / 2 - own


class AdPsgd(Swarm):
    """Like a swarm of period 1, but the gradient is taken at the weights of the start of the iteration and applied
    last."""

    def turn(self, w: int, moment: Moment) -> None:
        gradient = self.gradient(w, self.weights[w])
        self.exchange(w, moment)
        self.weights[w] = self.weights[w] - self.rate * gradient


class Swarm8bit(Simulation):
    """Both peers move by half the difference of their quantised values.

    A value is encoded as c = floor(x / s + u) mod q, and decoded to the value with that residue that is nearest to the
    decode reference. `noise(worker, round)` returns u.
    """

    cell, levels = float(np.float32(0.001)), 256  # the quantization step is sent in f32
    noise: Callable[[int, int], Array]

    def quantised(self, sent: Peer, near: Array) -> Array:
        """Encode and decode. A block of up to 512 elements that would be decoded wrongly is decoded near `sent` itself."""
        x = self.snapshots[sent]
        level = np.floor(x / self.cell + self.noise(*sent))
        residue = np.mod(level, self.levels)

        def found(key: Array) -> Array:
            return self.cell * (residue + self.levels * np.round((key / self.cell - residue) / self.levels))

        wrong = np.abs(found(near) - self.cell * level) > self.cell / 2
        return found(x) if wrong.any() else found(near)

    def apply(self, w: int, moment: Moment) -> None:
        own = self.snapshots[w, moment.applies]
        assert moment.applies is not None
        mine = self.quantised((w, moment.applies), own)
        theirs = mine if moment.peer is None else self.quantised(moment.peer, own)
        self.weights[w] = self.weights[w] + (theirs - mine) / 2


class AsyncByteGrad(Simulation):
    """The change since the last exchange is averaged in 8 bits, with error feedback of all encoders."""

    def __post_init__(self) -> None:
        self.base = [x.copy() for x in self.weights]
        self.lost = [np.zeros_like(x) for x in self.weights]
        self.owner = np.zeros_like(self.weights[0])
        self.codes: dict[tuple[int, int], Array] = {}

    @staticmethod
    def coded(x: Array) -> Array:
        low = np.float64(np.float32(x.min()))
        scale = np.float64(np.float32((x.max() - low) / 255))
        return low + np.clip(np.round((x - low) / scale), 0, 255) * scale if scale else np.full_like(x, low)

    def exchange(self, w: int, moment: Moment) -> None:
        if moment.applies is not None:
            moved = self.mean(moment.applies)
            self.weights[w] = self.weights[w] + moved - self.snapshots[w, moment.applies]
            self.base[w] = self.base[w] + moved
        if moment.starts is not None:
            own = self.weights[w] - self.base[w]
            self.snapshots[w, moment.starts] = own
            self.codes[w, moment.starts] = self.coded(own + self.lost[w])
            self.lost[w] = own + self.lost[w] - self.codes[w, moment.starts]

    def mean(self, round: int) -> Array:
        if round not in self.means:
            workers = len(self.weights)
            total = sum(self.codes[v, round] for v in range(workers)) / workers + self.owner
            self.means[round] = self.coded(total)
            self.owner = total - self.means[round]
        return self.means[round]
