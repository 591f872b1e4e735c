"""The attribute `relaxed` of a model whose plan the run chooses."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from relaxc.choice.model import ChosenModel
from relaxc.choice.times import typical_step
from relaxc.errors import ModelError
from relaxc.training.session import AttachedPlan


class ChosenPlan:
    """Forwards each call to the `AttachedPlan` that runs now, or else to `NoPlan`. It stays valid after a switch."""

    def __init__(self, model: ChosenModel) -> None:
        self._model = weakref.proxy(model)

    def __getattr__(self, name: str) -> Any:
        if name in ("record", "join", "no_sync"):
            raise ModelError(
                "RX0457",
                f"relaxed.{name}() needs a named spec, and this run chooses its plan",
                "give the run a spec. For join() and no_sync(), call the methods of the wrapper",
            )
        worker = self._model.worker
        return getattr(NoPlan(self._model) if worker is None else AttachedPlan(worker), name)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # A copy of the model has a plan of its own.

    def detach(self) -> None:
        """Go back to torch's own exchange. All workers must call it."""
        self._model.detach()

    def state_dict(self) -> dict[str, Any]:
        """Return no state, since a resumed run begins with torch's own exchange."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Ignore the state of a run with a spec. If the ranks of that run had different weights, they are averaged."""
        self._model.ranks_may_differ |= bool(state)


class NoPlan:
    """Stands in for `AttachedPlan` while torch's own exchange runs. All workers have the same weights then."""

    def __init__(self, model: ChosenModel) -> None:
        self._model = model
        self.iterations = model.iterations

    def consensus(self) -> AbstractContextManager[None]:
        return nullcontext()

    def every(self, period: int) -> bool:
        asked = self._model.progress.asked
        if is_due := self.iterations // period != asked.get(period, 0) // period:
            asked[period] = self.iterations
        return is_due

    def stats(self) -> dict[str, Any]:
        sent = round(self.iterations * self._model.torch_bytes / self._model.shards_on_host)
        counters = {"iterations": self.iterations, "steps": self.iterations, "workers": self._model.group.size()}
        return {**counters, "bytes_sent": sent, "ddp_bytes": sent, "transport": self._model.group.name().lower()}

    def metrics(self, reader: str = "") -> dict[str, float | str]:
        metrics: dict[str, float | str] = {"bytes_share": 1.0, "staleness": 0, "members": self._model.group.size()}
        times = typical_step(self._model.samples())
        return metrics if times is None else metrics | {"wait_share": times.waiting / times.step}
