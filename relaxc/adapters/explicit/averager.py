"""Connects an `Exchange` with the other processes, and leaves each mean in the tensor that the script has given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from relaxc.adapters.explicit.tensors import Templates, checked_tensor
from relaxc.errors import ExchangeError
from relaxc.training.model.parameters import Gradients, dense, is_plain, local_part, read_tensors
from relaxc.training.model.training_objects import TrainingObjects
from relaxc.training.start import BuiltPlan, log_attach, start_worker
from relaxc.training.state.checkpoint import from_state_dict, to_state_dict
from relaxc.training.state.taking import take_kept


class TensorAverager:
    """A `Worker` for tensors that belong to no optimizer. It implements `Averager`, with the templates as parameters.

    The constructor is collective. `options` are arguments of `start_worker`.
    """

    def __init__(self, plan: BuiltPlan, templates: Templates, options: Mapping[str, Any]) -> None:
        self._names = {id(tensor): name for name, tensor in templates.tensors.items()}
        self._given: dict[torch.Tensor, torch.Tensor] = {}
        """The script's tensor for each key, during an exchange."""
        with torch.inference_mode(False), torch.no_grad():  # Later calls can't write to tensors of inference mode.
            self.keys = {name: _key_of(tensor) for name, tensor in templates.tensors.items()}
            """By name, an alias of each template, which the worker takes for a parameter. An alias keeps its shape
            when FSDP1 resizes the template."""
            parameters = read_tensors(self.keys, templates.roles)
            # The values of the keys mean nothing, so the processes must not compare them.
            self.worker = start_worker(plan, TrainingObjects(), parameters, check_every=0, **options)
        log_attach(self.worker)

    @property
    def is_exchanging(self) -> bool:
        """Whether some tensors have been sent, and `finish` has not been called yet."""
        return bool(self._given)

    def ready(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Check and send the gradient of a template. Raises ExchangeError (RX0640) if it doesn't fit."""
        if (name := self._names.get(id(parameter))) is None:
            raise ExchangeError(
                "RX0640",
                f"DDP has a parameter of the shape {list(parameter.shape)} that the Exchange was not made for",
                "make the Exchange from the model that DDP wraps, after the last change of its parameters",
            )
        self.send(name, checked_tensor(name, self.keys[name], gradient))

    def send(self, name: str, tensor: torch.Tensor) -> None:
        """Send a tensor that has been checked."""
        self.worker.ready(self.keys[name], tensor)
        self._given[self.keys[name]] = tensor

    def finish(self) -> Gradients:
        """Wait until each tensor holds its mean."""
        given, self._given = self._given, {}
        for key, mean in self.worker.finish():  # The worker has copied each tensor whose layout differs from its key.
            given[key].copy_(mean)
        return []

    def state_dict(self) -> dict[str, Any]:
        scheduled, connection = self.worker.scheduled, self.worker.connection
        with connection.collective():
            return to_state_dict(take_kept(scheduled, connection), scheduled, connection)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.worker.restart(from_state_dict(state, self.worker.scheduled, self.worker.connection))


def _key_of(template: torch.Tensor) -> torch.Tensor:
    """Return an alias of this process's part of a template, or a dense copy if the part has gaps in memory."""
    part = local_part(template).detach()
    return part.contiguous() if is_plain(part) and not dense(part) else part
