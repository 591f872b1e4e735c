"""Waits for events, so that no test depends on the speed of the machine."""

import time
from collections.abc import Callable
from typing import Any

HANG = 300
"""Seconds after which a wait counts as a hang. A healthy test stays far below this limit, also on a busy machine."""


def until[T](condition: Callable[[], T]) -> T:
    """Return the first result of `condition` that is true."""
    end = time.monotonic() + HANG
    while not (result := condition()):
        assert time.monotonic() < end, f"the condition has not held within {HANG} s"
        time.sleep(0.005)
    return result


def repeat_until_all(action: Callable[[], object], condition: Callable[[], object], group: Any = None) -> None:
    """Call `action` on all workers of `group` equally often, until `condition` holds on each of them. Collective."""
    import torch
    import torch.distributed as dist

    def holds_on_all() -> bool:
        missing = torch.tensor([int(not condition())])
        dist.all_reduce(missing, group=group)
        if missing:
            action()
        return not missing

    until(holds_on_all)


def while_waiting(relaxed: Any, action: Callable[[], object]) -> None:
    """Call `action` repeatedly whenever the training loop of the attached plan waits for an exchange."""
    failures = relaxed._worker.connection.failures
    check = failures.raise_if_failed
    failures.raise_if_failed = lambda: (action(), check())


def time_out(relaxed: Any) -> None:
    """Close the connections of the attached plan now, as Gloo does at its timeout."""
    relaxed._worker.connection.groups.abort()


def drain(connection: Any) -> None:
    """Wait until no synchronous exchange of an attached plan's connection is in flight."""
    connection.gradients.engine.drain()
    connection.programs.drain()
