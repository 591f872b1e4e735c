"""Defines the swap between a worker's own weights and the spec's result, for one parameter.

`show` puts the result into the model. `hide` puts the own weights back, plus the script's edits of the result. For
example, the result is 1.2, and the own weights of ranks 0 and 1 are 1.1 and 1.3. If the script clamps the result to
1.0, the ranks train on with 0.9 and 1.1. The states that started as the weights follow the edit too.

If the plan has a buffer for the own weights, they wait in this buffer while the result is shown. Otherwise the memory
of the result's state holds the own weights minus the result meanwhile. For the own weight 1.3 and the result 1.2, the
model then holds 1.2, and the memory of the state holds 0.1. A *lead* is a state that always holds this difference.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from relaxc.compiler.numerics.codecs import round_to
from relaxc.kinds import ResultPlan
from relaxc.manifest import OWN_WEIGHT, WEIGHT, Operand

Memory = Mapping[Operand, NDArray[Any]]
"""The weights, their copy and the states, in the arithmetic type."""


def show(result: ResultPlan, dtype: str, has_copy: bool, memory: Memory) -> Memory:
    """Return the memory after the result was put into the model."""
    state = Operand.state(result.state)
    shown = {**memory, WEIGHT: _result_of(result, dtype, memory[WEIGHT], memory[state])}
    if has_copy:
        return {**shown, OWN_WEIGHT: memory[WEIGHT]}
    return shown if result.is_lead else {**shown, state: memory[WEIGHT] - memory[state]}


def hide(result: ResultPlan, dtype: str, has_copy: bool, memory: Memory) -> Memory:
    """Return the memory after the own weights were put back."""
    state = Operand.state(result.state)
    if not has_copy:
        hidden = {**memory, WEIGHT: memory[WEIGHT] + memory[state]}
        return hidden if result.is_lead else {**hidden, state: memory[WEIGHT]}
    edit = memory[WEIGHT] - _result_of(result, dtype, memory[OWN_WEIGHT], memory[state])
    copies = {
        copy: np.where(edit != 0, memory[copy] + edit, memory[copy]) for copy in map(Operand.state, result.copies)
    }
    return {**memory, **copies, WEIGHT: round_to(memory[OWN_WEIGHT] + edit, dtype)}


def _result_of(result: ResultPlan, dtype: str, own: NDArray[Any], state: NDArray[Any]) -> NDArray[Any]:
    return round_to(own - state if result.is_lead else state, dtype)
