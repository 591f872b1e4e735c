"""Logs what the mock GPU can't see: Gloo's messages, and the waits for NCCL, in which the engine polls an event."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import gpu

from relaxc.build import native
from relaxc.plan.enums import ActionKind


class Send(NamedTuple):
    """A message in the schedule of an exchange. The peer of an all-reduce is None."""

    peer: int | None
    bytes: int


class NotingChannel:
    def __init__(self, group: object = None, device_group: object = None, *rest: Any, **named: Any) -> None:
        super().__init__(group, device_group, *rest, **named)
        self.is_gloo = group is not None and device_group is None


class NotingAction:
    def __init__(self, kind: ActionKind, **named: Any) -> None:
        super().__init__(kind, **named)
        self.is_send, self.peer, self.buffer = kind == ActionKind.SEND, named["peer"], named["buffer"]


class NotingPiece:
    def __init__(self, bucket: int, buffers: Any = (), phases: Any = (), *rest: Any, **named: Any) -> None:
        super().__init__(bucket, buffers, phases, *rest, **named)
        self.bucket = bucket
        staging = rest[3] if len(rest) > 3 else ()  # It has the size of a buffer that has no memory yet.
        sizes = [size for _, size in staging] or [buffer.nbytes for buffer in buffers]
        self.sends = [Send(a.peer, sizes[a.buffer]) for phase in phases for a in phase if a.is_send]
        if "sum" in named:  # Each of two hosts sends half of the values twice.
            self.sends = [Send(None, named["sum"].nbytes // 2)] * 2


class NotingEngine:
    def __init__(self, channel: NotingChannel, *rest: Any) -> None:
        super().__init__(channel, *rest)
        self._is_gloo = channel.is_gloo
        self._local: Sequence[int] = ()
        self._sends: dict[int, dict[int, list[Send]]] = {}
        """The messages by the id of their exchange, and by their bucket."""

    def set_hosts(self, leaders: Sequence[int], local: Sequence[int], rank: int) -> None:
        super().set_hosts(leaders, local, rank)
        self._local = local

    def make_exchange(self, pieces: Sequence[NotingPiece]) -> object:
        exchange = super().make_exchange(pieces)
        self._sends[id(exchange)] = by_bucket = defaultdict(list)
        for piece in pieces if self._is_gloo else ():
            by_bucket[piece.bucket] += piece.sends
        return exchange

    def start(self, exchange: object, *rest: Any, deferred: bool = False, **named: Any) -> None:
        for bucket in () if deferred else self._sends[id(exchange)]:
            self._note_send(exchange, bucket)
        super().start(exchange, *rest, deferred=deferred, **named)

    def mark_ready(self, exchange: object, bucket: int) -> None:
        self._note_send(exchange, bucket)
        super().mark_ready(exchange, bucket)

    def wait(self, exchange: object, bucket: int = -1) -> None:
        with self._blocking():
            super().wait(exchange, bucket)

    def wait_reusable(self, exchange: object) -> None:
        with self._blocking():
            super().wait_reusable(exchange)

    def drain(self) -> None:
        with self._blocking():
            super().drain()

    def _note_send(self, exchange: object, bucket: int) -> None:
        if sends := self._sends[id(exchange)].get(bucket):
            link = sum(send.bytes for send in sends if send.peer not in self._local)
            gpu.note(f"gloo_send {link} {sum(send.bytes for send in sends) - link}")

    @contextmanager
    def _blocking(self) -> Iterator[None]:
        gpu.note("blocks")
        yield
        gpu.note("goes_on")


def note_engines() -> None:
    """Replace four classes of the runtime by subclasses, for the rest of this process."""
    for mixin in (NotingChannel, NotingAction, NotingPiece, NotingEngine):
        name = mixin.__name__.removeprefix("Noting")
        setattr(native, name, type(name, (mixin, getattr(native, name)), {}))
