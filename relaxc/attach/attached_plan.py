"""The public object that `plan.attach` returns. Its `Worker` (worker/worker.py) holds all state."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch

from relaxc.comm.failure import FailureMonitor
from relaxc.errors import ExchangeError
from relaxc.worker import blocks, resume
from relaxc.worker.asynchronous.async_exchanges import EventLog
from relaxc.worker.execution.plan_programs import PlanPrograms
from relaxc.worker.worker import Worker


class AttachedPlan:
    """A plan that exchanges the gradients and weights of a model while it trains.

    When backward() returns, `.grad` has the exchanged gradient. Weights are complete when optimizer.step() returns.
    With local steps or gossip, each worker has its own weights and gradients.
    Buffers, such as the running statistics of BatchNorm, are each worker's own, and averaged within `consensus()`.

    The plan stays attached as long as the model exists, also if nobody holds this object.
    """

    def __init__(self, worker: Worker, no_sync: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
        self._worker = worker
        self._no_sync = no_sync

    def _rebind(self, successor: AttachedPlan) -> None:
        """Continue with the worker of `successor` after a restart, since the script may still hold this object."""
        self._worker, self._no_sync = successor._worker, successor._no_sync

    @property
    def _programs(self) -> PlanPrograms:
        return self._worker.programs

    @property
    def _failures(self) -> FailureMonitor:
        return self._worker.connection.failures

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without an exchange. The next backward() outside the block exchanges their sum.

        Example:
            >>> with relaxed.no_sync():
            ...     for x, y in batches[:-1]:
            ...         loss_fn(model(x), y).backward()
            >>> x, y = batches[-1]
            >>> loss_fn(model(x), y).backward()
            >>> optimizer.step()
        """
        with self._no_sync():
            yield

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Replace the weights by their average over all workers, for evaluation and for saving a model.

        The buffers of `state_dict()` are averaged, too; integer buffers are copied from rank 0. At the end of the block
        each worker gets back its own weights and buffers.

        If the plan keeps the weights equal and no buffer has changed since attach, nothing is sent, and one worker may
        call this method alone. Otherwise all workers must call it. They compare checksums, and send the tensors that
        differ in their own dtype. The average is kept in CPU memory until the next step.

        If an elastic run loses a worker before the average is complete, the block runs with this worker's own
        weights and buffers, after a warning.

        Raises:
            ExchangeError: (RX0664) The block has changed weights that differ between workers.

        Example:
            >>> with relaxed.consensus(), torch.no_grad():
            ...     losses = [loss_fn(model(x), y) for x, y in batches]
        """
        with blocks.consensus(self._worker):
            yield

    @property
    def iterations(self) -> int:
        """The progress of the run.

        Returns:
            How many iterations the run has finished, including the iterations before this worker joined. An
            iteration counts even if a GradScaler has skipped its step. After `optimizer.load_state_dict()` it is the
            number of the checkpoint.

        Example:
            >>> while relaxed.iterations < 3:
            ...     train_step()
        """
        return resume.finished_iterations(self._worker)

    def every(self, period: int) -> bool:
        """Tell all workers when to do periodic work, such as an evaluation.

        All workers must call it after each step. They get the same answer, even if a worker has just joined or has left
        out an iteration. So they can call consensus() together.

        Args:
            period: A number of iterations.

        Returns:
            Whether the run has passed a multiple of `period` since the last call with this period.

        Example:
            >>> while relaxed.iterations < 4:
            ...     train_step()
            ...     if relaxed.every(2):
            ...         print(relaxed.iterations)
            2
            4
        """
        self._worker.finish_skipped_step()
        progress = self._worker.progress
        if self.iterations // period == progress.asked.get(period, 0) // period:
            return False
        if self._worker.options.is_fault_tolerant:
            # If a worker is lost, the all-gather fails, and all workers try again after the next iteration.
            with self._worker.connection.collective():
                self._worker.connection.groups.gather_tensors(torch.zeros(1, device="cpu"))
            self._failures.share_aborted_step()
            if self._failures.is_step_aborted:
                return False
        progress.asked[period] = progress.iterations
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the plan's state for a checkpoint: residuals, states of algorithms, and results in flight.

        `optimizer.state_dict()` has the same state. Use this method with torch.distributed.checkpoint, whose
        `get_state_dict` leaves that entry out, and to share the residuals among another number of workers.

        While the members of a run change, the plan has no complete state. The method then warns, and returns a
        dictionary that `load_state_dict` refuses.

        Returns:
            A flat dictionary of tensors and numbers, whose keys name the parameter and the rank. For a sharded model
            the tensors are DTensors, for torch.distributed.checkpoint.

        Raises:
            ExchangeError: (RX06) An exchange has failed.

        Example:
            >>> train_step()
            >>> torch.save(relaxed.state_dict(), f"relaxed{dist.get_rank()}.pt")
        """
        return resume.state_dict(self._worker)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint. With the same number of workers, training continues with the same bits.

        Args:
            state: The result of `state_dict()` on this rank. To continue with another number of workers, pass the union
                of the dictionaries of all ranks.

        Raises:
            ExchangeError: (RX0606) `state` belongs to another plan or model, or an elastic run has begun to
                train.

        Example:
            >>> state = relaxed.state_dict()
            >>> relaxed.load_state_dict(state)
        """
        resume.load_state_dict(self._worker, state)

    def metrics(self, reader: str = "") -> dict[str, float | str]:
        """Return figures that show whether the plan works, for the interval since the last call.

        The method sends nothing and waits for nothing, so one worker may call it alone. Each figure is defined in
        the guide "Watch and fix a run".

        Args:
            reader: A name of your choice. Each reader has its own intervals, and the first one begins with attach.

        Returns:
            This worker's figures by name. A figure that is not known yet, or doesn't apply to the plan, is left out.
            All values are numbers, except `worst_parameter`.

            - `iterations`, `seconds`, `bytes_sent`: the totals of the interval.
            - `wait_share`: the fraction of the time in which the loop waited for exchanges.
            - `host_bytes`: on several hosts, the bytes that have left this host, from all its processes.
            - `bytes_share`: `host_bytes`, or else `bytes_sent`, as a fraction of the bytes that DDP would have sent.
            - `compression_error`: the norm of the error of an encoding, relative to the norm of the encoded values.
              `worst_compression_error` is the largest value of one parameter, which `worst_parameter` names.
            - `drift`: the distance of the replicas from their average, relative to the norm of the weights.
            - `staleness`: the iterations between the start of an exchange and the use of its result.
            - `members`: the number of workers that take part now.

            The compression error and the drift are measured now and then, and have their latest values.

        Example:
            >>> train_step()
            >>> metrics = relaxed.metrics()
            >>> metrics["iterations"], metrics["members"]
            (1, 2)
        """
        return self._worker.metrics.of_interval(reader, self._worker.checks.replicas.drift)

    def stats(self) -> dict[str, Any]:
        """Return counters since attach. Bytes and seconds are this worker's.

        - `iterations`, `workers`, `buckets`.
        - `transport`: "nccl" or "gloo". All other values are numbers.
        - `steps`: steps of the last optimizer. `ddp_bytes`: the bytes that DDP would have sent for these steps.
        - `exchanges`: exchanges of gradients. `program_exchanges`: exchanges of programs.
        - `bytes_sent`: all messages to other workers. `control_bytes` of them are not exchanges of the plan: they
          belong to attach, `consensus()`, checks and state transfers.
        - `host_bytes`: on several hosts, the bytes that have left this host, from all its processes.
        - `predicted_bytes`: the plan's prediction for its exchanges. `predicted_bytes_per_iteration` is the
          prediction for one gradient exchange.
        - `exchange_seconds`: an exchange was in flight. `kernel_seconds`: kernels ran. `exposed_seconds`: the training
          loop waited. `control_seconds` is the part of this wait for the messages of `control_bytes`. These are times
          of the CPU: on a GPU `kernel_seconds` counts only launches, and over NCCL so does `exchange_seconds`.
        - `resent_blocks`: blocks that failed their decode check and were sent to this worker again, uncompressed.
        - `staleness`: the largest number of iterations between the start of an exchange and its result. An
          asynchronous exchange without a limit counts as 0.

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
        return {**self._worker.metrics.stats(), "transport": self._worker.connection.transport.name}

    @contextmanager
    def record(self, path: str | Path) -> Iterator[None]:
        """Record the events of this worker's asynchronous exchanges within the block.

        Each line has the event, the iteration and the peers. `relaxc.compiler.reference.replay` reads the files.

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
        if self._worker.connection.is_stopped:
            raise ExchangeError("RX0626", "the plan has been detached", "record before detach()")
        if exchanges.event_log is not None:
            raise ExchangeError("RX0626", "the exchanges are recorded already", "end that record() first")
        with closing(EventLog(Path(path), self._worker.scheduled.schedule.rank)) as log:
            exchanges.record(log)
            try:
                yield
            finally:
                exchanges.event_log = None

    def detach(self) -> None:
        """Remove all hooks and leave the process groups. The model keeps this worker's weights, and then trains alone.

        Delayed results that are still in flight are dropped. All workers must call it after the same iteration. In
        elastic training, a worker may leave earlier, and detach() waits until the other members have finished or go on.

        Raises:
            ExchangeError: (RX06) An exchange has failed. The hooks are removed before the error is raised.

        Example:
            >>> train_step()
            >>> relaxed.detach()
        """
        self._worker.detach()
