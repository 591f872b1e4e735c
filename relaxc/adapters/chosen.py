"""Connects the three adapters with the choice of a run without a spec. For now, such a run keeps torch's exchange."""

from __future__ import annotations

from typing import Any


class ChosenDdpModel:
    def __init__(self, wrapper: Any, hook: Any, arguments: Any, obstacle: str) -> None:
        self.hook = hook

    def note_script_hook(self, hook: Any) -> None:
        pass


def choose_for_fsdp(module: Any, group: Any, arguments: Any) -> None:
    pass


def choose_for_zero(exchange: Any, dtype: Any, arguments: Any) -> Any:
    pass
