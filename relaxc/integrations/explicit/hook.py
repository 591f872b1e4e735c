"""Hands the buckets of DDP to an `Exchange`, for `relaxc.comm_hook`."""

from __future__ import annotations

from typing import Any

import torch
from torch._C._distributed_c10d import GradBucket  # not exported to type checkers
from torch.futures import Future

from relaxc.attach.ddp_hook import BucketAdapter
from relaxc.base.torch_compat.callbacks import NO_PASS, current_pass, queue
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
        if not self.is_in_pass:
            results, self._results = self._results, []
            for future, means in results:
                future.set_result(means)
        return result

    def _check_complete(self) -> None:
        if self.is_in_pass:
            raise ExchangeError(
                "RX0640",
                f"DDP has given relaxc.comm_hook no gradients for {self._missing_parameters} of the Exchange's "
                f"{len(self.parameters)} parameters",
                "make the Exchange from the DDP model itself: relaxc.Exchange(spec, ddp_model)",
            )
