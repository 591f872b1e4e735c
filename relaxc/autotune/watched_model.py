"""`WatchedModel`: notifies the process's autotuner of each gradient exchange of a model."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from relaxc.autotune.model import AutotunedModel
from relaxc.autotune.tuner import Autotuner, autotuner_for
from relaxc.base.run_environment import note_attached
from relaxc.base.torch_compat.callbacks import NO_PASS, current_pass, is_capturing, queue

USES_SIDE_STREAM = (
    "the script trains on a side stream, as it does before it captures a CUDA graph, in which no plan can run"
)


def uses_side_stream(device: torch.device) -> bool:
    return device.type == "cuda" and torch.cuda.current_stream(device) != torch.cuda.default_stream(device)


class WatchedModel(AutotunedModel):
    """A model that is the `ExchangeWatcher` of its adapter. The arguments are described at `AutotunedModel`."""

    def __init__(self, adapter: Any, *arguments: Any) -> None:
        super().__init__(adapter, *arguments)
        self.autotuner: Autotuner | None = None
        """None before the first exchange. So a model that never trains, such as a teacher, gets no autotuner."""
        self.fallback_reason = ""
        """Why the run must fall back to torch at once, or an empty string. All ranks set it in the same exchange."""
        adapter.watcher = self

    def begin_exchange(self) -> None:
        if self.autotuner is None:
            return
        self.autotuner.timer.begin_exchange()
        if is_capturing():  # All processes capture together, and the graph then contains torch's exchange.
            self.autotuner.stop("the script captures its step in a CUDA graph")
            self.switch(None)

    def blocking(self) -> AbstractContextManager[None]:
        return nullcontext() if self.autotuner is None else self.autotuner.timer.blocking()

    def broadcasting(self, size: int) -> AbstractContextManager[None]:
        if self.autotuner is None:
            return nullcontext()
        self.buffer_bytes = self.layout.broadcast_bytes(size)
        return self.autotuner.summary.broadcasting(size, self.buffer_bytes, self.torch_bytes)

    def before_wait(self) -> None:
        if self.autotuner is not None:
            self.autotuner.timer.begin_wait()

    def after_exchange(self) -> None:
        if is_capturing():
            return
        if self.autotuner is None:
            note_attached(None)
            self.autotuner = autotuner_for(self)
        if self.fallback_reason and self.candidate is not None:
            self.autotuner.stop(self.fallback_reason)
        self.autotuner.after_exchange(self)
        if self.parameters.device.type == "cuda" and current_pass() != NO_PASS:
            queue(self._note_stream)  # Only the last callbacks of a pass run on the script's own stream.

    def _note_stream(self) -> None:
        if not self.unsupported_reason and uses_side_stream(self.parameters.device):
            advice = ". If it captures no graph, `--spec four_bits` trains it with a plan"
            self.unsupported_reason = USES_SIDE_STREAM + (advice if self.suits_named_spec() else "")
