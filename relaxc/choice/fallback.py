"""Lets all processes agree on when they leave a plan that has failed."""

from __future__ import annotations

from relaxc.training.worker.worker import Worker


class Fallback:
    """Guards the plans of one worker. No error is caught yet."""

    def __init__(self, worker: Worker) -> None:
        pass

    def reason(self) -> str | None:
        return None

    def remove(self) -> None:
        pass
