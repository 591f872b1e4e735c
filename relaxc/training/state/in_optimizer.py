"""Lets the state of a plan travel in `optimizer.state_dict()`, under the key "relaxc".

The value of this key is the optimizer's *entry*, not an `Entry` of entries.py. worker/resume.py makes and uses it.

A script may load its optimizer before a plan is attached. So from the import of this module on, each optimizer keeps
the entry that it has loaded, until a plan takes it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, wraps
from typing import Any

from torch.optim import Optimizer

from relaxc.training.state.state import State

KEY = "relaxc"
Saved = Mapping[str, Any]
"""The value of KEY in a file. It is empty for a dictionary that lacks the key."""


class LazyEntry:
    """The value of KEY in memory. Its pickle is a dictionary, so a file loads without relaxc.

    Like the moments of Adam, the plan's state is not copied until the script saves or copies the dictionary. Many
    scripts read `optimizer.state_dict()["param_groups"]` in each step, and must not wait for the exchanges in flight.

    torch.distributed.checkpoint saves this object as one value. It could not load a dictionary whose keys change.
    """

    def __init__(self, read: Callable[[], Saved]) -> None:
        self._read = read

    @cached_property
    def value(self) -> Saved:
        return self._read()

    def __deepcopy__(self, _memo: Any) -> LazyEntry:
        value = self.value  # It shares no memory with the plan, and nothing changes it.
        return LazyEntry(lambda: value)

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter(self.value.items())  # `weights_only=True` allows this class


class Carrier:
    """The hook that adds the entry to the `state_dict()` of one optimizer."""

    def __init__(self) -> None:
        self.loaded: Saved | None = None
        """The entry that the script has loaded, until a plan restarts from it."""
        self.make_entry: Callable[[], LazyEntry | None] | None = None
        """Set while a plan is attached."""

    def __call__(self, _optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        if (loaded := self.loaded) is not None:  # accelerate's prepare() loads the state_dict() of an optimizer again
            entry = LazyEntry(lambda: loaded) if loaded else None
        else:
            entry = self.make_entry() if self.make_entry is not None else None
        if entry is not None:
            state_dict[KEY] = entry

    def note_load(self, state_dict: Mapping[str, Any]) -> None:
        entry = state_dict.get(KEY, {})
        saved = entry.value if isinstance(entry, LazyEntry) else entry
        self.loaded = saved if saved or self.make_entry is not None else None


def _find_carrier(optimizer: Optimizer) -> Carrier | None:
    """Look among the hooks, since wrappers such as Lightning's share them with the optimizer, and copies have none."""
    hooks = getattr(optimizer, "_optimizer_state_dict_post_hooks", {}).values()
    return next((hook for hook in hooks if isinstance(hook, Carrier)), None)


def carrier_of(optimizer: Optimizer) -> Carrier:
    """Return the carrier of an optimizer. The first call registers it."""
    if (carrier := _find_carrier(optimizer)) is None:
        optimizer.register_state_dict_post_hook(carrier := Carrier())
    return carrier


def loaded_entry(optimizers: Sequence[Optimizer]) -> Saved | None:
    """Return the entry that the first optimizer has loaded, or else any other. None if no optimizer was loaded."""
    carriers = filter(None, map(_find_carrier, optimizers))
    return next((carrier.loaded for carrier in carriers if carrier.loaded is not None), None)


def state_of_entry(saved: Saved) -> State:
    """Return the state in an entry that has one."""
    return State(saved["plan"], saved["state"]["shared"], saved["state"]["private"], saved["state"]["passes"])


def forget_loads(optimizers: Sequence[Optimizer]) -> None:
    for carrier in filter(None, map(_find_carrier, optimizers)):
        carrier.loaded = None


@contextmanager
def own_load(optimizer: Optimizer) -> Iterator[None]:
    """Let relaxc itself load the optimizer within the block, without a restart of the plan."""
    carrier = carrier_of(optimizer)
    loaded = carrier.loaded
    try:
        yield
    finally:
        carrier.loaded = loaded


def _note_loads() -> None:
    """Wrap the method of the class, since torch has no global hook for loads."""
    load = Optimizer.load_state_dict

    @wraps(load)
    def load_and_note(optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        load(optimizer, state_dict)
        if (carrier := carrier_of(optimizer) if KEY in state_dict else _find_carrier(optimizer)) is not None:
            carrier.note_load(state_dict)

    Optimizer.load_state_dict = load_and_note  # type: ignore[method-assign, assignment]


_note_loads()
