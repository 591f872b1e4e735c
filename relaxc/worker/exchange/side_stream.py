"""Runs the exchange of host slices on a side stream, so that it blocks neither the CPU nor the backward pass.

For each bucket b, all processes launch the reduce-scatter of b, the exchange of b between the hosts, and the all-gather
of b - GATHER_LAG. This order doesn't depend on when the gradients become ready, as NCCL requires.

A stream can't tell an aborted NCCL kernel from a finished one, so after a failure a process may send wrong values.
Only the CPU can *confirm* a kernel: it waits for it, and checks for an error. It does so only in the last buckets, the
*tail*. A process confirms all reduce-scatters so far before it sends such a bucket to other hosts, and all exchanges so
far before it all-gathers the bucket. Each process has elements in the tail, so no process completes a backward pass
without the confirmations of all others.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from relaxc.comm.failure import FailureMonitor
from relaxc.worker.exchange.gradients import GradientBuckets
from relaxc.worker.exchange.intra_host_sliced_mean import IntraHostSlicedMean

GATHER_LAG = 2
"""A bucket is all-gathered after this many later buckets have been sent, which keep the link busy meanwhile."""


class SideStream:
    """The stream for the work within the host (`mean`) and between the hosts (`gradients`). Both must use NCCL.

    The caching allocator needs no `record_stream`: a pass keeps its gradients until the training stream has waited for
    this stream, and after an interrupted pass, `ConnectionThreads.stop` waits for it.
    """

    def __init__(
        self, device: torch.device, mean: IntraHostSlicedMean, gradients: GradientBuckets, failures: FailureMonitor
    ) -> None:
        self.stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        self.mean = mean
        self._gradients = gradients
        self._failures = failures
        mean.engine.share_failures(gradients.engine)

    @contextmanager
    def running(self, ends_pass: bool) -> Iterator[None]:
        """Run the block on the side stream. The training stream waits for it if `ends_pass`, or after an exception."""
        training = torch.cuda.current_stream(self.stream.device)
        self.stream.wait_stream(training)
        try:
            with torch.cuda.stream(self.stream):
                yield
        except BaseException:
            ends_pass = True
            if self._failures.has_failed:  # The loop may now free the gradients, which both engines use.
                self.mean.engine.give_up()
                self._gradients.give_up()
            raise
        finally:
            if ends_pass:
                training.wait_stream(self.stream)

    def gather_earlier_bucket(self, sent: int) -> None:
        """Launch the all-gather that follows the exchange of bucket `sent`."""
        if 0 <= (bucket := sent - GATHER_LAG) < self.mean.overlapped_buckets and self._gradients.receive_on_stream(
            bucket
        ):
            self.mean.gather(bucket, self._gradients.passes)
