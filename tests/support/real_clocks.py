"""A plugin of pytest that runs each test with the marker `real_clock` alone, since load could change its verdict.

The processes of xdist share a lock on a file. Such a test takes it exclusively.
"""

import fcntl
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The wait for the lock must lie outside of the test's timeout.
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not hasattr(item.config, "workerinput"):
        return (yield)
    shared = item.config._tmp_path_factory.getbasetemp().parent
    with (shared / "cores.lock").open("a") as cores:
        with (shared / "queue.lock").open("a") as queue:
            fcntl.flock(queue, fcntl.LOCK_EX)  # While a test waits for the cores, no other test may overtake it.
            fcntl.flock(cores, fcntl.LOCK_EX if item.get_closest_marker("real_clock") else fcntl.LOCK_SH)
            fcntl.flock(queue, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.flock(cores, fcntl.LOCK_UN)  # Closing the file wouldn't do if a fork still has it.
