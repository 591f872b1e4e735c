"""Where the training loop is, and which of its backward passes exchange gradients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from torch._compile import _disable_dynamo

from relaxc.build import native


class Phase(Enum):
    """Where the training loop is. An ordinary loop goes through BETWEEN and TRAINING."""

    BETWEEN = auto()
    """The last optimizer has stepped, and no training forward has followed. Only now may the workers change."""
    OPEN = auto()
    """Within an iteration, but before its next training forward: for example, after the first of two optimizers."""
    TRAINING = auto()
    """A training forward has run, and no step has followed."""
    CONSENSUS = auto()
    """Within consensus(), which has replaced the weights."""
    SHADOWING = auto()
    """At the end of join(): this worker has no batch left, and takes part in the exchanges of the others."""


LOOP_PHASES = (Phase.BETWEEN, Phase.OPEN, Phase.TRAINING)
"""The phases that events of the loop change. The other phases last until the end of a `with` block."""


class Sync(Enum):
    """Which backward passes exchange gradients. `require_backward_grad_sync` sets it before each forward."""

    ALL = auto()
    NEXT = auto()
    """Only the next pass: as in DDP, each forward of the wrapper permits one exchange."""
    NONE = auto()
    BLOCKED = auto()
    """No pass exchanges within `AttachedPlan.no_sync`, regardless of `require_backward_grad_sync`."""


class SyncSwitch:
    """Turns the reducer on and off, as a `Sync` says. The setting outlasts a restart."""

    def __init__(self, reducer: native.GradientReducer) -> None:
        self._sync = Sync.ALL
        self._reducer = reducer

    def connect(self, reducer: native.GradientReducer) -> None:
        self._reducer = reducer
        reducer.enabled = self._sync in (Sync.ALL, Sync.NEXT)

    @_disable_dynamo
    def set(self, sync: Sync) -> None:
        if self._sync is not Sync.BLOCKED:
            self._sync = sync
            self._reducer.enabled = sync in (Sync.ALL, Sync.NEXT)

    def after_backward(self) -> None:
        if self._sync is Sync.NEXT:
            self.set(Sync.NONE)

    @contextmanager
    def blocked(self) -> Iterator[None]:
        before = self._sync
        self.set(Sync.BLOCKED)
        try:
            yield
        finally:
            self._sync = Sync.NONE
            self.set(before)
