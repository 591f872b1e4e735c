"""Implements `relaxc.comm_hook`: passes DDP's gradient buckets to an `Exchange`."""

import gc
from typing import Any

import torch
from torch._C._distributed_c10d import GradBucket  # not exported to type checkers
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from relaxc.attach.ddp_hook import BucketAdapter
from relaxc.base.torch_compat.callbacks import NO_PASS, current_pass, queue
from relaxc.base.torch_compat.objects import all_parameters
from relaxc.errors import ExchangeError, ModelError


class BucketMeans(Future[torch.Tensor]):
    """The future of one bucket. It completes in the hook's call for the last bucket."""

    def wait(self) -> torch.Tensor:
        if not self.done():
            message = "a hook waits for the result of relaxc.comm_hook, which is complete only after DDP's last bucket"
            raise ExchangeError("RX0641", message, "return future.then(callback) from the hook")
        return super().wait()


class ExchangeHook(BucketAdapter):
    """The adapter of `relaxc.comm_hook`.

    Its futures complete only when the means have arrived, since a hook of the script may chain callbacks to them.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._results: list[tuple[BucketMeans, torch.Tensor]] = []

    @property
    def is_in_pass(self) -> bool:
        """Whether DDP has given some buckets of an exchange, but not the last one."""
        return self._missing_parameters > 0

    def run(self, bucket: GradBucket) -> Future[torch.Tensor]:
        if bucket.buffer().is_sparse:
            raise ModelError("RX0406", "relaxc.comm_hook got a sparse gradient", "use sparse=False in the embedding")
        if not self.is_in_pass and current_pass() != NO_PASS:
            queue(self._check_complete)  # This runs before DDP's own wait, which would hang on an incomplete exchange.
        result = BucketMeans()
        self._results.append((result, bucket.buffer()))
        super().run(bucket)
        if bucket.is_last():
            self._check_complete()
        elif bucket.index() == 0 and len(self._results) == 2:
            self._check_static_graph()
        if not self.is_in_pass:
            results, self._results = self._results, []
            for future, means in results:
                future.set_result(means)
        return result

    def _check_complete(self) -> None:
        if self.is_in_pass:
            raise self._too_many_parameters(self._missing_parameters)

    def _check_static_graph(self) -> None:
        """Raise RX0640 if the Exchange has more parameters than DDP trains, in the first pass of a static graph.

        In this pass each bucket has the index 0 and none is marked as the last one, and DDP waits for the futures
        before `_check_complete` can run.
        """
        # The list has one entry per trained parameter. Most other methods of the reducer would wait for its lock.
        counts = [len(wrapper.reducer.get_backward_stats()) for wrapper in _static_wrappers_of(self.order[0])]
        if counts and max(counts) < len(self.parameters):
            raise self._too_many_parameters(len(self.parameters) - max(counts))

    def _too_many_parameters(self, missing: int) -> ExchangeError:
        return ExchangeError(
            "RX0640",
            f"DDP has given relaxc.comm_hook no gradients for {missing} of the Exchange's "
            f"{len(self.parameters)} parameters",
            "make the Exchange from the DDP model itself: relaxc.Exchange(spec, ddp_model)",
        )


def _static_wrappers_of(parameter: torch.Tensor) -> list[Any]:
    """Return each DDP with a static graph that has this parameter. DDP doesn't tell a hook who calls it."""
    gc.collect()  # A dropped wrapper may have had other parameters.
    # isinstance() would read `__class__`, which makes lazy modules and proxies load or warn.
    wrappers = (each for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel))
    static = (wrapper for wrapper in wrappers if getattr(wrapper, "static_graph", False))
    return [wrapper for wrapper in static if any(p is parameter for p in all_parameters(wrapper.module))]
