"""Invents answers to the *questions* of a forward pass: the places where Python needs a value that a trace lacks.

A question is identified by its call stack, so each iteration of a loop asks the same question.
branches.py chooses the answers.
"""

from __future__ import annotations

import ast
import linecache
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from functools import cache, partialmethod
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from relaxc.base.torch_compat.export import answering_guards
from relaxc.plan.manifest import ModelTrace

ANSWERS: dict[type, tuple[Any, ...]] = {bool: (True, False), int: (1, 0), float: (1.0, -1.0, 100.0)}
"""The answers that are tried for each type."""
WHILE_REPEATS = 8
"""How often a question in a `while` loop gets the same answer. It then gets the next answer, so that the loop ends."""
MOST_SYMBOLS = 1024
"""The maximum length of a `tolist()` whose integers stay symbolic. They may be the sizes for a `split`."""


class Choices(NamedTuple):
    """The answers for one call of the model."""

    indices: Mapping[int, int]
    """By question, an index in `ANSWERS`. The other questions get the first answer."""
    has_symbols: bool
    """Whether `item()` returns a symbol, as usual under torch.export. Each comparison of the symbol is then a question,
    so both of its branches are traced for any threshold. But a library, such as json, may accept only plain numbers."""


class Answers(TorchFunctionMode):
    """Answers the questions of one call, and records them."""

    def __init__(self, choices: Choices) -> None:
        super().__init__()
        self.questions: dict[int, int] = {}
        """The number of possible answers to each question, in the order of the questions."""
        self.gave_symbols = False
        self.called_all_members = False
        self.are_rejected = False
        """Whether the model has rejected the answers: a function that asked a question raised, as an `assert` does."""
        self.choices = choices
        self._repeats = Counter[int]()
        self._askers: set[CodeType] = set()

    def call(self, function: Callable[[], Any]) -> Any:
        """Call `function`, and answer its questions. This method patches torch, so it must run in a forked process."""
        nn.ModuleList.__getitem__ = partialmethod(_member, self, nn.ModuleList.__getitem__)  # type: ignore[assignment]
        try:
            with self, answering_guards(self._answer):
                return function()
        except BaseException as error:
            *_, (frame, _) = traceback.walk_tb(error.__traceback__)
            is_about_symbol = isinstance(error, TypeError | AttributeError)
            self.are_rejected = frame.f_code in self._askers and not is_about_symbol
            raise

    def with_guesses(self, trace: ModelTrace) -> ModelTrace:
        """Mark the role `output` as a guess for the layers in an nn.ModuleList, if `_member` has called all of them."""
        in_lists = (name for name in trace.roles if any(part.isdecimal() for part in name.split(".")))
        outputs = [name for name in in_lists if self.called_all_members and "output" in trace.roles[name]]
        return msgspec.structs.replace(trace, guessed=dict.fromkeys(outputs, ("output",)))

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        match getattr(func, "__name__", ""):
            case "item":
                return self._item(args[0])
            case "tolist" if type(args[0]) is not torch.Tensor:  # A plain tensor, as in the batch, has its values.
                return self._list(args[0])
            case "numpy" | "__array__":
                return self._array(args[0])
            case "unbind" if args[1:] == (0,) and isinstance(args[0].shape[0], torch.SymInt):  # a loop over a tensor
                return tuple(args[0][index] for index in range(len(args[0])))
            case "equal" | "allclose":
                return self._answer(bool)
            case "__format__":
                return "1"
        return func(*args, **(kwargs or {}))

    def _item(self, tensor: torch.Tensor) -> Any:
        value = tensor.item()
        if not isinstance(value, torch.SymBool | torch.SymInt | torch.SymFloat):
            return value
        self.gave_symbols = self.choices.has_symbols
        return value if self.choices.has_symbols else _type_of(tensor)(value)

    def _list(self, tensor: torch.Tensor) -> Any:
        if tensor.ndim == 0:
            return self._item(tensor)
        if tensor.ndim == 1 and _type_of(tensor) is int and len(tensor) <= MOST_SYMBOLS:
            return [self._item(tensor[index]) for index in range(len(tensor))]
        return self._array(tensor).tolist()

    def _array(self, tensor: torch.Tensor) -> Any:
        kind = _type_of(tensor)
        dtype = getattr(np, str(tensor.dtype).removeprefix("torch."), kind)
        return np.full([int(size) for size in tensor.shape], self._answer(kind), dtype)

    def _answer(self, kind: type) -> Any:
        stack = (frame for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001 - Python documents it
        frames = list(takewhile(lambda frame: frame.f_code is not Answers.call.__code__, stack))[::-1]
        of_model = list(takewhile(lambda frame: frame.f_code.co_name != "__torch_function__", frames))
        question = hash((kind, *((f.f_code.co_filename, f.f_lineno, f.f_lasti) for f in frames)))
        answers, rounds = ANSWERS[kind], self._repeats[question] // WHILE_REPEATS
        self.questions[question] = len(answers)
        self._repeats[question] += 1
        self._askers.update(frame.f_code for frame in of_model)
        shift = rounds if rounds and any(map(_is_in_while_loop, of_model)) else 0
        return answers[(self.choices.indices.get(question, 0) + shift) % len(answers)]


def _member(modules: nn.ModuleList, answers: Answers, get: Callable[..., Any], index: Any) -> Any:
    """Return `modules[index]`. An unknown index may pick any member, such as an expert, so the trace calls them all."""

    def call_all(*args: Any, **kwargs: Any) -> Any:
        first, *others = (module(*args, **kwargs) for module in modules)
        return first + sum(other.sum() for other in others)

    if answers.choices.has_symbols and isinstance(index, torch.Tensor | torch.SymInt):
        answers.gave_symbols = answers.called_all_members = True
        return call_all
    return get(modules, index)


def _type_of(tensor: torch.Tensor) -> type:
    return bool if tensor.dtype is torch.bool else float if tensor.is_floating_point() else int


def _is_in_while_loop(frame: FrameType) -> bool:
    return frame.f_lineno in _lines_of_while_loops(frame.f_code.co_filename)


@cache
def _lines_of_while_loops(file: str) -> set[int]:
    loops = (node for node in ast.walk(ast.parse("".join(linecache.getlines(file)))) if isinstance(node, ast.While))
    return {line for loop in loops for line in range(loop.lineno, (loop.end_lineno or 0) + 1)}
