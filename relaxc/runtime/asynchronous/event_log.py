"""Records the events of asynchronous exchanges, one JSON object a line, in a file for each worker.

With these files the interpreter can repeat a run exactly (reference/replay.py): which peers met and when a result
arrived is all that a program does not determine. The events are:

    group   the parameters of a lockstep group, whose other events name only the first
    start   a round was started in iteration `t`
    apply   the result of a round was applied in iteration `t`
    flush   the result was applied by quiescing, between two iterations: before iteration `t`
    drop    the round was dropped, since a peer has failed
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from relaxc.errors import BuildError

if TYPE_CHECKING:
    from relaxc.runtime.asynchronous.async_exchange import AsyncExchange, AsyncWork


class EventLog:
    """Writes `PATH/rankR.jsonl`, each event at once.

    Raises BuildError RX0520 if the file can't be written.
    """

    def __init__(self, path: Path, rank: int) -> None:
        try:
            path.mkdir(parents=True, exist_ok=True)
            self._file = (path / f"rank{rank}.jsonl").open("w", encoding="utf-8", buffering=1)
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            raise BuildError("RX0520", f"can't write a record to {path}: {reason}", "give another folder") from error

    def write_group(self, exchange: AsyncExchange) -> None:
        """Write which parameters the lockstep group of `exchange` has."""
        numbers = sorted(p.number for bucket in exchange.buckets for p in bucket.members)
        self._write("group", exchange, 0, parameters=numbers)

    def write(self, event: str, exchange: AsyncExchange, work: AsyncWork, t: int) -> None:
        self._write(event, exchange, t, round=work.number, peers=[list(peer) for peer in work.peers])

    def _write(self, event: str, exchange: AsyncExchange, t: int, **details: object) -> None:
        line = {
            "t": t, "body": exchange.body, "parameter": exchange.parameter, "block": exchange.block, "event": event,
            **details,
        }  # fmt: skip
        self._file.write(json.dumps(line) + "\n")

    def close(self) -> None:
        self._file.close()
