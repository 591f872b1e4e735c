"""The methods of `AttachedPlan` (session.py) that measure a run without changing it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from relaxc.errors import ExchangeError
from relaxc.training.asynchronous.async_exchanges import EventLog
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.loop.attachment import Attachment


class MonitoredPlan:
    """Reports the metrics, counters and events of an attached plan."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment

    @property
    def _programs(self) -> PlanPrograms:
        return self._attachment.connection.programs

    def metrics(self, reader: str = "") -> dict[str, float | str]:
        """Return figures that show whether the plan works, for the interval since the last call.

        The method sends nothing and waits for nothing, so one worker may call it alone. The guide "Watch a run" defines
        each figure.

        Args:
            reader: A name of your choice. Each reader has its own intervals, and the first one begins with attach.

        Returns:
            This worker's figures by name. A figure that is not known yet, or doesn't apply to the plan, is left out.
            All values are numbers, except `worst_parameter`.

            - `iterations`, `seconds`, `bytes_sent`: the totals of the interval.
            - `wait_share`: the share of the time in which the loop waited for exchanges.
            - `host_bytes`: on several hosts, the bytes that have left this host, from all its processes.
            - `bytes_share`: `host_bytes`, or else `bytes_sent`, as a share of the bytes that DDP would have sent.
            - `compression_error`: the norm of the error of an encoding, relative to the norm of the encoded values.
              `worst_compression_error` is the largest value of one parameter, which `worst_parameter` names.
            - `drift`: the distance of the replicas from their average, relative to the norm of the weights.
            - `staleness`: the iterations between the start of an exchange and the use of its result.
            - `members`: the number of workers that take part now.
            - `skipped_share`: the share of the iterations that this worker has skipped in `paced()`, if any.

            The compression error and the drift are measured now and then, and have their latest values.

        Example:
            >>> train_step()
            >>> metrics = relaxed.metrics()
            >>> metrics["iterations"], metrics["members"]
            (1, 2)
        """
        return self._attachment.metrics(reader)

    def stats(self) -> dict[str, Any]:
        """Return counters since attach. Bytes and seconds are this worker's.

        - `iterations`, `workers`, `buckets`.
        - `transport`: "nccl" or "gloo". It is the only value that is no number.
        - `steps`: steps of the last optimizer. `ddp_bytes`: the bytes that DDP would have sent for these steps.
        - `skipped`: how many of these steps this worker has skipped in `paced()`.
        - `exchanges`: exchanges of gradients. `program_exchanges`: exchanges of programs.
        - `bytes_sent`: all messages to other workers. `control_bytes` of them are not exchanges of the plan: they
          belong to attach, `consensus()`, checks, `join()` and handovers of state.
        - `host_bytes`: on several hosts, the bytes that have left this host, from all its processes.
        - `predicted_bytes`: the plan's prediction for its exchanges. `predicted_bytes_per_iteration` is the
          prediction for one gradient exchange.
        - `exchange_seconds`: an exchange was in flight. `kernel_seconds`: kernels ran. `exposed_seconds`: the training
          loop waited, of which `control_seconds` for the messages of `control_bytes`. These are times of the host: on a
          GPU `kernel_seconds` counts only launches, and over NCCL so does `exchange_seconds`.
        - `resent_blocks`: blocks that failed their decode check and were sent to this worker again, uncompressed.
        - `staleness`: the largest number of iterations between the start of an exchange and its result.

        A plan with asynchronous exchanges counts them in `started`, `applied` and `dropped`. `matching_seconds` is how
        long they waited for their peers, and `lost_workers` is the number of lost workers. `summed_staleness` is the
        sum over the applied results.

        Returns:
            The counters by name.

        Example:
            >>> train_step()
            >>> relaxed.stats()["iterations"]
            1
        """
        return {**self._attachment.stats(), "transport": self._attachment.connection.transport.name}

    @contextmanager
    def record(self, path: str | Path) -> Iterator[None]:
        """Record the events of this worker's asynchronous exchanges within the block.

        Each line has the event, the iteration and the peers. `relaxc.reference.replay` reads the files.

        Args:
            path: The folder in which rank R writes `rankR.jsonl`.

        Raises:
            ExchangeError: (RX0626) The plan has no asynchronous exchanges, is detached, or is being recorded already.
            BuildError: (RX0520) The file can't be written.

        Example:
            >>> relaxed = relaxc.compile("adpsgd").attach(model, optimizer)
            >>> with relaxed.record("events"):
            ...     train_step()
        """
        exchanges = self._programs.async_exchanges
        if exchanges is None:
            raise ExchangeError("RX0626", "the plan has no asynchronous exchanges, so there is nothing to record")
        if self._attachment.is_detached:
            raise ExchangeError("RX0626", "the plan has been detached", "record before detach()")
        if exchanges.event_log is not None:
            raise ExchangeError("RX0626", "the exchanges are recorded already", "end that record() first")
        with closing(EventLog(Path(path), self._attachment.scheduled.schedule.rank)) as log:
            exchanges.record(log)
            try:
                yield
            finally:
                exchanges.event_log = None
