"""Where the training loop is, and which of its backward passes exchange gradients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from torch._compile import _disable_dynamo

from relaxc.build import native


class Phase(Enum):
    """Where the training loop is. An ordinary loop goes through BETWEEN, FORWARD and TRAINING."""

    BETWEEN = auto()
    """The last optimizer has stepped, and no training forward has followed. Only now may the workers change."""
    OPEN = auto()
    """Within an iteration, but before its next training forward: for example, after the first of two optimizers."""
    FORWARD = auto()
    """Within a training forward of the whole model. The result is hidden, so the hooks of submodules do nothing."""
    TRAINING = auto()
    """A training forward has run, and no step has followed."""
    EVALUATING = auto()
    """Within the forward of an evaluation that has interrupted the phase TRAINING. The model holds the result."""
    SWAPPED = auto()
    """Within swap(), whose block may replace the weights."""
    CONSENSUS = auto()
    """Within consensus(), which has replaced the weights."""
    SHADOWING = auto()
    """At the end of join(): this worker has no batch left, and takes part in the exchanges of the others."""


AWAITING_STEP = (Phase.FORWARD, Phase.TRAINING)
"""The phases in which a training forward has begun, and no step has followed it."""
LOOP_PHASES = (Phase.BETWEEN, Phase.OPEN, *AWAITING_STEP)
"""The phases that events of the loop change. The other phases last until the end of a forward or a `with` block."""
PAUSED = (Phase.SWAPPED, Phase.CONSENSUS)
"""The phases in which other values have replaced the weights. No iteration of a program starts then."""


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
