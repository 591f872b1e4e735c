"""Finds a model's optimizers and its GradScaler, which a script never passes to DistributedDataParallel.

Once this module is imported, each optimizer and GradScaler is recorded when it is constructed. Older objects are found
by a single scan of the garbage collector's objects.
"""

import gc
import itertools
import weakref
from collections.abc import Collection, Sequence
from functools import wraps
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from relaxc.base.patches import patch
from relaxc.model.optimizer_traits import Trait, traits_of
from relaxc.model.training_objects import inner_optimizers, parameters_of
from relaxc.worker.state.in_optimizer import note_loads

_numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""The optimizers and scalers that exist, numbered in the order of their construction.
Objects that are older than this module have the number 0."""
_counter = itertools.count(1)
_has_searched = False


def newest_number() -> int:
    """Return a number that grows when an optimizer or a scaler is constructed."""
    return max(_numbers.values(), default=0)


def count_as_newest(optimizer: Optimizer) -> None:
    """Let the optimizer replace all others that have some of its parameters."""
    if optimizer in _numbers:
        _numbers[optimizer] = next(_counter)


def find_optimizers(parameters: Sequence[nn.Parameter]) -> list[Optimizer]:
    """Return the optimizers that update some of the parameters, in the order of their construction.

    An optimizer counts as replaced if a newer optimizer has one of its parameters.
    """
    positions = {id(p): position for position, p in enumerate(parameters)}
    if len(_optimizers_of(positions)) > 1:
        gc.collect()  # An optimizer that was dropped must be gone on all workers, also if it is part of a cycle.

    def order(optimizer: Optimizer) -> tuple[int, int]:
        first_position = min(positions[p] for p in _parameter_ids(optimizer) if p in positions)
        return _numbers[optimizer], first_position

    found = sorted(_without_wrappers(_optimizers_of(positions)), key=order)
    updated = [_parameter_ids(optimizer) & positions.keys() for optimizer in found]
    return [o for n, o in enumerate(found) if all(updated[n].isdisjoint(newer) for newer in updated[n + 1 :])]


def find_matrix_optimizer() -> str:
    """Return the class name of an optimizer that orthogonalizes or preconditions with matrices, or an empty string.

    All optimizers of the process count, since one may update copies of the model's weights.
    """
    kinds: list[type] = [type(each) for each in _existing() if isinstance(each, Optimizer)]
    return next((kind.__name__ for kind in kinds if Trait.MATRIX in traits_of(kind)), "")


def find_scalers() -> list[GradScaler]:
    """Return the enabled GradScalers, with the newest one last."""
    for _ in range(2):  # The plan of a dropped model releases its scaler only when the plan itself is collected.
        if len(_scalers()) > 1:
            gc.collect()
    return sorted(_scalers(), key=_numbers.__getitem__)


def _scalers() -> list[GradScaler]:
    return [scaler for scaler in _existing() if isinstance(scaler, GradScaler) and scaler.is_enabled()]


def _optimizers_of(parameter_ids: Collection[int]) -> list[Optimizer]:
    return [o for o in _existing() if isinstance(o, Optimizer) and not _parameter_ids(o).isdisjoint(parameter_ids)]


def _without_wrappers(optimizers: list[Optimizer]) -> list[Optimizer]:
    """Keep either an optimizer or the optimizers that it wraps.

    The inner optimizers make the updates, so they are kept, unless they have only this worker's shard of the
    parameters, as in ZeroRedundancyOptimizer.
    """
    left_out: list[Optimizer] = []
    for outer in optimizers:
        if inner := [o for o in inner_optimizers(outer) if o in optimizers]:
            is_covered = _parameter_ids(outer) <= set().union(*map(_parameter_ids, inner))
            left_out += [outer] if is_covered else inner
    return [optimizer for optimizer in optimizers if optimizer not in left_out]


def _parameter_ids(optimizer: Optimizer) -> set[int]:
    return set(map(id, parameters_of(optimizer)))


def _existing() -> list[Any]:
    global _has_searched  # noqa: PLW0603
    if not _has_searched:
        _has_searched = True
        # isinstance() would read `__class__`, which makes lazy modules and proxies load or warn.
        candidates = (c for c in gc.get_objects() if issubclass(type(c), Optimizer | GradScaler))
        for candidate in candidates:
            # The wrappers of accelerate and Lightning never call Optimizer.__init__, and have no hooks of their own.
            if isinstance(candidate, GradScaler) or "_optimizer_step_pre_hooks" in vars(candidate):
                _numbers.setdefault(candidate, 0)
    return list(_numbers)


def skip_search_for_older_objects() -> None:
    """Declare that no optimizer or scaler is older than this module."""
    global _has_searched  # noqa: PLW0603
    _has_searched = True


def _note_new_objects(owner: type, owner_name: str, name: str) -> None:
    method = getattr(owner, name)

    @wraps(method)
    def noting(self: Any, *args: Any, **kwargs: Any) -> None:
        is_new = not vars(self) or name == "__init__"  # load_state_dict() calls __setstate__, too
        method(self, *args, **kwargs)
        if is_new:
            _numbers[self] = next(_counter)

    patch(owner, f"{owner_name}.{name}", noting)


note_loads()
for _name in ("__init__", "__setstate__"):  # Copying and unpickling call `__setstate__`.
    _note_new_objects(Optimizer, "Optimizer", _name)
    _note_new_objects(GradScaler, "GradScaler", _name)
