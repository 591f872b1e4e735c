"""Ends the process of an elastic worker after SIGTERM or a hang, but never within a save."""

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from relaxc.base.log import logger
from relaxc.comm.failure_detector import Answer, ask, own_socket
from relaxc.comm.poller import Poller
from relaxc.elastic.verdicts import Limits, Timers

INTERVAL = 0.1
"""Seconds between two checks whether the process has to end."""
HANDLER_TIME = 10.0
"""Seconds to wait for the user's handler of SIGTERM before the process is killed."""


class ProcessEnd:
    """Ends the process after SIGTERM, when it hangs and was excluded, or when torchrun has ended.

    It has a thread of its own, since calls of the store may block.
    """

    def __init__(
        self,
        limits: Limits,
        is_excluded: Callable[[], bool],
        announce_leave: Callable[[], bool],
        leave: Callable[[], None],
    ) -> None:
        """Start the thread.

        `announce_leave` tells the members that this worker leaves after one of its next iterations, and returns False
        if the worker isn't training. `leave` tells the members that this worker leaves now.
        """
        self.terminated_at: float | None = None
        """When this process got SIGTERM, in seconds of the monotonic clock."""
        self.save: Callable[[], None] | None = None
        """Saves a checkpoint before the process ends or the run pauses. All shards call it in a membership change."""
        self._is_saving = False
        self._limits = limits
        self._is_excluded = is_excluded
        self._announce_leave = announce_leave
        self._leave = leave
        self._pid = os.getpid()
        self._timers = Timers()
        self._launcher = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None
        self._poller = Poller("relaxc process end", self._poll)
        self._poller.start()

    def catch_sigterm(self) -> None:
        """Handle SIGTERM, unless the user has a handler. If `save` is None, a second SIGTERM ends the process."""
        if _is_main_thread() and self.terminated_at is None and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._on_sigterm)

    def _on_sigterm(self, _number: int, _frame: FrameType | None) -> None:
        if os.getpid() != self._pid or not self._poller.is_alive():  # a forked child, such as a data loader
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
        if self.save is None:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        else:  # torchrun ends the data loaders too, so torch's SIGCHLD handler would raise an error before the save.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.terminated_at = self.terminated_at or time.monotonic()

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Keep the thread from ending the process while the block saves a checkpoint."""
        self._is_saving = True
        try:
            yield
        finally:
            own_socket().record_wait()  # The time of the save must not count as a hang.
            self._is_saving = False

    def stop(self) -> None:
        """End the thread. If the process has received SIGTERM, end the process too."""
        self._poller.stop(0)
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if self.terminated_at is not None and os.getpid() == self._pid:
            terminate()

    def _poll(self) -> float:
        if self.terminated_at is not None:
            seconds = time.monotonic() - self.terminated_at
            if not self._announce_leave() or seconds > self._limits.heartbeat_timeout:
                self._leave()
                if self.save is None or (seconds > self._limits.timeout and not self._is_saving):
                    terminate()
        elif self._is_saving:
            self._timers.clear()
        elif self._launcher not in {None, os.getppid()}:  # a new torchrun would start another worker
            logger.error("torchrun has ended, so this worker ends too")
            terminate()
        elif self._timers.seconds("hangs", self._is_excluded() and self._is_stuck()) > self._limits.heartbeat_timeout:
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
