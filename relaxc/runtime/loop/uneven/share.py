"""`AttachedPlan.share`: the factor of the loss with which a mean of gradients weighs each sample equally."""

from __future__ import annotations

import math

import torch

from relaxc.errors import ExchangeError
from relaxc.runtime.loop.attachment import Attachment
from relaxc.runtime.loop.replica_calls import mean_over_replica


def share_of(samples: float, attachment: Attachment) -> float:
    """Return `samples` divided by its mean over all ranks. Collective."""
    _check_call(samples, attachment)
    attachment.iteration.enter_view()
    of_replica = mean_over_replica(samples, attachment.checked.parameters)
    groups, failures = attachment.connection.groups, attachment.connection.failures
    if not failures.view_ended:
        with attachment.collective("share()"):
            counts = groups.gather_tensors(torch.tensor([of_replica], dtype=torch.float64, device="cpu"))
            total = float(torch.cat(counts).sum())
            return samples * groups.workers / total if total else 0.0
    return 1.0  # the iteration is left out


def _check_call(samples: float, attachment: Attachment) -> None:
    if not 0 <= samples < math.inf:
        raise ExchangeError("RX0752", f"share() of {samples:g} samples", "give the size of this worker's batch")
    if attachment.scheduled.manifest.exchanges_seldom:
        raise ExchangeError(
            "RX0752", "share() weighs a mean of gradients, and with this plan each worker steps with its own gradients",
            "give all workers the same batch size, and let slow workers skip iterations with relaxed.paced()",
        )  # fmt: skip
    if attachment.iteration.join:
        raise ExchangeError(
            "RX0752", "share() within join(): workers that have run out of batches can't take part",
            "leave out join(), and let such a worker train on any batch with share(0)",
        )  # fmt: skip
