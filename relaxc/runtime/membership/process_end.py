"""Ends a worker's process: gracefully after SIGTERM, when it hangs and was excluded, or when torchrun has ended."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType

from relaxc.log import logger
from relaxc.runtime.detection.liveness import Answer, ask, own_socket
from relaxc.runtime.detection.poller import Poller
from relaxc.runtime.membership.verdicts import Limits, Timers

INTERVAL = 0.1
"""Seconds."""
HANDLER_TIME = 10.0
"""Seconds to wait for the user's handler of SIGTERM before the process is killed."""


class ProcessEnd:
    """Watches for the reasons to end the process, in a thread of its own, since calls of the store may block."""

    def __init__(
        self, limits: Limits, is_excluded: Callable[[], bool], announce_leave: Callable[[], bool],
        leave: Callable[[], None],
    ) -> None:  # fmt: skip
        """Start the thread.

        `announce_leave` tells the members that this worker leaves after one of its next iterations, and returns False
        if the worker isn't training. `leave` tells the members that it leaves now.
        """
        self.terminated_at: float | None = None
        """When this process got SIGTERM, in seconds of the monotonic clock."""
        self._limits, self._is_excluded, self._announce_leave, self._leave = limits, is_excluded, announce_leave, leave
        self._pid, self._timers = os.getpid(), Timers()
        self._launcher = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None
        self._poller = Poller("relaxc process end", self._poll)
        self._poller.start()

    def catch_sigterm(self) -> None:
        """Handle the next SIGTERM, unless the user has a handler. A second SIGTERM ends the process at once."""
        if _is_main_thread() and self.terminated_at is None and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._on_sigterm)

    def _on_sigterm(self, _number: int, _frame: FrameType | None) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.getpid() != self._pid or not self._poller.is_alive():  # a forked child, such as a data loader
            os.kill(os.getpid(), signal.SIGTERM)
        self.terminated_at = time.monotonic()

    def stop(self) -> None:
        """End the thread. If the process has received SIGTERM, end the process too."""
        self._poller.stop(0)
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if self.terminated_at is not None and os.getpid() == self._pid:
            terminate()

    def _poll(self) -> float:
        if self.terminated_at is not None:
            if not self._announce_leave() or time.monotonic() - self.terminated_at > self._limits.silent:
                self._leave()
                terminate()
        elif self._launcher not in {None, os.getppid()}:  # a new torchrun would start another worker
            logger.error("torchrun has ended, so this worker ends too")
            terminate()
        elif self._timers.seconds("hangs", self._is_excluded() and self._is_stuck()) > self._limits.silent:
            stack = "".join(traceback.format_stack(sys._current_frames()[threading.main_thread().ident or 0]))  # noqa: SLF001
            logger.error("this worker hangs and was excluded, so it ends now. It is in:\n%s", stack)
            terminate()
        return INTERVAL

    def _is_stuck(self) -> bool:
        [answer] = ask([own_socket().process]).values()
        return isinstance(answer, Answer) and answer.stuck > self._limits.timeout


def terminate() -> None:
    """End this process as SIGTERM does."""
    for _ in range(2):  # the first signal may go to ProcessEnd's handler
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(HANDLER_TIME if _has_users_handler() else INTERVAL)
        if _has_users_handler():
            break
    os.kill(os.getpid(), signal.SIGKILL)


def _has_users_handler() -> bool:
    handler = signal.getsignal(signal.SIGTERM)
    return callable(handler) and not isinstance(getattr(handler, "__self__", None), ProcessEnd)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
