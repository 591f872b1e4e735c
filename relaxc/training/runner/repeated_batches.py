"""Warns of a loop that feeds a pass under no_grad() into its step, if the spec has a result.

Such a pass gets the result, like an evaluation, but the training pass gets this worker's own weights. The calls of an
evaluation are the same, so only the data can tell the two apart. Loops with cached gradients or with the rollouts of
reinforcement learning train on the new batch that they have just passed through the model, and an evaluation doesn't:

    cached gradients          no_grad(A)  train(A)    no_grad(B)  train(B)    no_grad(C)  train(C)    a warning
    an evaluation             no_grad(V)  train(A)    no_grad(V)  train(B)    no_grad(V)  train(C)
    the same, with one batch  no_grad(A)  train(A)    no_grad(A)  train(A)    no_grad(A)  train(A)
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn

from relaxc.log import advise

REPEATS = 3
"""The warning needs this many repeated batches in a row, since an evaluation may draw the next batch by chance."""
MAX_COMPARISONS = 50
"""Each comparison makes the host wait for a GPU, so the search ends after this many."""
MAX_ROWS = 4096
SAMPLED_ELEMENTS = 32
WARNING = (
    "the loop trains on batches that it has just passed through the model under no_grad(), as with cached gradients or "
    "in reinforcement learning. That pass gets the spec's result, and the training pass gets other weights, which can "
    "ruin the training. Add the clause `result = none` to the spec, as in `relaxc run --spec 'relax with late_rounds "
    "{ result = none }'`, or pass `--up-to four_bits`"
)


class RepeatedBatches:
    """Compares the first layer's input in a training pass with its inputs in the preceding passes on the result."""

    def __init__(self, is_training: Callable[[], bool]) -> None:
        """`is_training` returns whether a training pass has begun, so that the model holds the own weights."""
        self._is_training = is_training
        self._seen: list[torch.Tensor] = []
        """Samples of the rows that the passes since the last training pass have got."""
        self._seen_rows = 0
        self._repeated: list[torch.Tensor] = []
        """The first row of each batch that was repeated, since the last batch that was not."""
        self._comparisons = 0

    def pre_forward(self, layer: nn.Module, inputs: tuple[object, ...]) -> None:
        if torch.compiler.is_compiling() or self._comparisons == MAX_COMPARISONS:
            return
        is_training = self._is_training()
        is_needed = bool(self._seen) if is_training else self._seen_rows < MAX_ROWS
        if not is_needed or (rows := _sample_rows(inputs)) is None:
            return
        if is_training:
            self._compare(rows[0])
        else:
            # A training step may shuffle the rows of a rollout. But an evaluation may cover the whole training set.
            self._seen.append((rows if layer.training else rows[:1]).clone())
            self._seen_rows += len(self._seen[-1])

    def _compare(self, row: torch.Tensor) -> None:
        alike = [rows for rows in self._seen if (rows.shape[1:], rows.device) == (row.shape, row.device)]
        is_seen = bool(alike) and bool((torch.cat(alike) == row).all(dim=1).any())
        is_new = not any(torch.equal(earlier, row.cpu()) for earlier in self._repeated)
        self._repeated = [*self._repeated, row.to("cpu", copy=True)] if is_seen and is_new else []
        self._seen = []
        self._seen_rows = 0
        self._comparisons += 1
        if len(self._repeated) == REPEATS and (not dist.is_initialized() or dist.get_rank() == 0):
            advise(WARNING)


def _sample_rows(inputs: tuple[object, ...]) -> torch.Tensor | None:
    """Return evenly spaced elements of each row of the first input, or None if that input is no ordinary tensor."""
    batch = inputs[0] if inputs else None
    is_transformed = torch.jit.is_tracing() or torch._C._are_functorch_transforms_active()  # type: ignore[attr-defined, no-untyped-call]  # noqa: SLF001
    if is_transformed or type(batch) is not torch.Tensor:
        return None
    if batch.layout != torch.strided or batch.is_nested or not batch.numel():
        return None
    rows = batch.detach().reshape(len(batch) if batch.ndim > 1 else 1, -1)
    return rows[:, :: -(-rows.shape[1] // SAMPLED_ELEMENTS)]
