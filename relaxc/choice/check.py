"""Checks the means of a plan during its trial, against the exact means of a small sample of the gradients."""

from __future__ import annotations

import torch
import torch.distributed as dist

from relaxc.choice.traffic import device_for
from relaxc.training.comm.collectives import own_calls
from relaxc.training.model.parameters import Gradients, flat_view
from relaxc.training.worker.worker import Worker

SAMPLED = 64
"""The sample has this many neighbouring elements of each gradient. They fill whole blocks of the codec."""
LARGEST_ERROR = 0.75
"""The error that a mean may have, as a share of its norm. Rounding causes about 0.2, and a lost mean causes 1."""
LARGEST_GROWTH = 4
"""No element of a mean may exceed the largest element of all workers' gradients by more than this factor."""


class CheckedWorker:
    """Hands the gradients to `worker`, and keeps their sample. `group` is the script's group of the replicas."""

    def __init__(self, worker: Worker, group: dist.ProcessGroup) -> None:
        self._worker = worker
        self._group = group
        self._numbers = {id(tensor): number for number, tensor in enumerate(worker.checked.parameters.tensors)}
        self._device = worker.checked.parameters.device
        self._samples: dict[int, torch.Tensor] = {}
        self._peaks: list[torch.Tensor] = []
        self._means: dict[int, torch.Tensor] = {}
        self._norm = self._peak = 0.0
        """The largest sizes so far. The residual of a large gradient may arrive with a later and smaller gradient."""

    @torch.no_grad()
    def ready(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        if gradient.numel():
            number = self._numbers[id(parameter)]
            self._samples[number], self._means[number] = _sample(gradient).clone(), gradient
            self._peaks.append(LARGEST_GROWTH * _peak(gradient))  # It overflows if rounding may overflow.
        self._worker.ready(parameter, gradient)

    def finish(self) -> Gradients:
        created = self._worker.finish()
        self._means |= {self._numbers[id(parameter)]: mean for parameter, mean in created if mean.numel()}
        return created

    @torch.no_grad()
    def discard_wrong_means(self) -> bool:
        """Return whether the last exchange has given any process a wrong mean, and then zero all means. Collective."""
        everybody = self._group if self._group.size() == dist.get_world_size() else None
        is_wrong = bool(_reduce(torch.tensor([float(self._is_wrong())]), dist.ReduceOp.MAX, everybody, self._device))
        for mean in self._means.values() if is_wrong else ():
            mean.detach().zero_()
        self._samples, self._peaks, self._means = {}, [], {}
        return is_wrong

    def _is_wrong(self) -> bool:
        workers = self._group.size()
        own = self._table(self._samples).double()
        shares = torch.cat([own.flatten(), own.norm().reshape(1) / workers**0.5]) / workers
        sums = _reduce(shares.float(), dist.ReduceOp.SUM, self._group, self._device)
        exact, noise = sums[:-1], sums[-1]
        own_peak = _largest(self._peaks).nan_to_num(torch.inf, torch.inf)
        peak = _reduce(own_peak, dist.ReduceOp.MAX, self._group, self._device)
        if not peak.isfinite():  # A GradScaler lets gradients overflow, and the script then skips the step.
            return False
        # If the workers' gradients cancel each other, the mean is small, but their rounding errors remain.
        self._norm = max(self._norm, float(exact.double().norm()), float(noise))
        self._peak = max(self._peak, float(peak))
        means = self._table({number: _sample(mean) for number, mean in self._means.items()})
        error = float((means.flatten().double() - exact).norm())
        largest = float(_largest(list(map(_peak, self._means.values()))))
        return not (error <= LARGEST_ERROR * self._norm and largest <= self._peak)

    def _table(self, samples: dict[int, torch.Tensor]) -> torch.Tensor:
        """Return a row for each parameter, on the CPU. A missing gradient counts as zeros."""
        table = torch.zeros(len(self._numbers), SAMPLED, dtype=torch.float32, device=self._device)
        for number, sample in samples.items():
            table[number, : len(sample)] = sample
        return table.cpu()


def _sample(gradient: torch.Tensor) -> torch.Tensor:
    start = gradient.numel() // (2 * SAMPLED) * SAMPLED
    return flat_view(gradient)[start : start + SAMPLED]


def _peak(gradient: torch.Tensor) -> torch.Tensor:
    """Return the largest magnitude, without a copy of the gradient."""
    return torch.stack(gradient.aminmax()).abs()


def _largest(peaks: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat(peaks).max().float().cpu() if peaks else torch.zeros((), device="cpu")


def _reduce(values: torch.Tensor, op: object, group: dist.ProcessGroup | None, device: torch.device) -> torch.Tensor:
    values = values.to(device_for(group, device))
    with own_calls(group):  # type: ignore[arg-type]
        dist.all_reduce(values, op, group)
    return values.cpu()
