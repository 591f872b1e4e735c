"""The iterations and results that a member of a run has completed."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Progress:
    """How far a worker has come in the run."""

    iterations: int = 0
    """Steps of the optimizer that the plan has completed."""
    last_result: tuple[int, int] = (0, 0)
    """The view and the sequence number of the last collective result that this worker has applied. The worker with the
    largest pair has the newest state. The view is needed because an excluded worker may have applied a result that
    the others never got."""
    asked: dict[int, int] = field(default_factory=dict)
    """By period, the iteration in which `AttachedPlan.every` last returned True."""

    def add_results(self, view: int, count: int) -> None:
        """Record that the worker has applied `count` more results of `view`."""
        last_view, number = self.last_result
        if count:
            self.last_result = view, count + (number if view == last_view else 0)

    def take_over(self, other: Progress) -> None:
        """Continue from the progress of another worker."""
        self.iterations, self.last_result, self.asked = other.iterations, other.last_result, other.asked
