"""The logger `relaxc`, through which a run reports its events (docs/how-to/troubleshooting.md).

Under `relaxc run` the lines go to the stderr of the process, whatever the script does with `logging` or `sys.stderr`:
the user has asked for relaxc on the command line, and the script's author knows nothing of it.

Otherwise relaxc adds no handler and sets no level, so an application's configuration of `logging` alone decides where
the lines go. A line is written to stderr only if no handler would receive it. `logging.lastResort` does the same, but
drops the level INFO.
"""

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from typing import Any

from relaxc.base.run_environment import LOG_LEVEL

STDERR = 2


class _VisibleByDefault(logging.LoggerAdapter[logging.Logger]):
    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if LOG_LEVEL in os.environ:
            if level >= int(os.environ[LOG_LEVEL]):
                _write_to_stderr(f"relaxc: {str(msg) % args if args else msg}\n")
        elif self.logger.hasHandlers():
            kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1  # the record names the caller, not this method
            self.logger.log(level, msg, *args, **kwargs)
        elif self._shows(level):
            handler = logging.StreamHandler(sys.stderr)  # a new one each time, since an application may replace stderr
            handler.setFormatter(logging.Formatter("%(name)s: %(message)s"))
            with _without_progress_bars():
                handler.handle(self.logger.makeRecord(self.logger.name, level, "", 0, msg, args, None))

    def _shows(self, level: int) -> bool:
        """Whether a line of `level` goes to stderr. The root logger's default, WARNING, counts as not set."""
        is_chosen = self.logger.level != logging.NOTSET or logging.root.level != logging.WARNING
        lowest = self.logger.getEffectiveLevel() if is_chosen else logging.INFO
        return level >= lowest and level > self.logger.manager.disable and not self.logger.disabled


def _write_to_stderr(line: str) -> None:
    """Write a line with a single call, so that the lines of several processes don't mix."""
    with suppress(OSError), _without_progress_bars():  # A closed terminal must not end the training.
        os.write(STDERR, line.encode(errors="backslashreplace"))


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Clear the bars of tqdm while the block writes a line, which would otherwise begin at the end of a bar."""
    with ExitStack() as stack:
        if tqdm := getattr(sys.modules.get("tqdm"), "tqdm", None):
            with suppress(RuntimeError, OSError, ValueError):  # Another thread may close a bar, or its file.
                # Creating tqdm's lock would fix the start method of multiprocessing.
                stack.enter_context(tqdm.external_write_mode(sys.stderr, nolock=True))
                sys.stdout.flush()  # Lightning's bar is on stdout.
        yield


logger = _VisibleByDefault(logging.getLogger("relaxc"))


@cache
def warn_once(text: str) -> None:
    """Log a warning about the user's script or spec, once in a process.

    Python's `warnings` would not reach the user, since many training scripts silence all of them.
    """
    logger.warning("%s", text)
