"""Traces each data-dependent branch of a forward pass, and merges the traces. answers.py defines the terms.

An invented answer may lead to an error, skip a layer, or return early. So each question gets each of its answers.
A role counts as known only if all branches that train the weight agree on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from relaxc.model.trace.answers import Choices
from relaxc.plan.manifest import ModelTrace


class Attempt(NamedTuple):
    """The result of one export. The last three fields come from `Answers`, which describes them."""

    trace: ModelTrace
    reads: int = 0
    """The number of times that the graph reads a weight."""
    questions: Mapping[int, int] = {}
    gave_symbols: bool = False
    is_rejected: bool = False

    @property
    def trained(self) -> set[str]:
        return {name for name, use in self.trace.weights.items() if use.ready is not None}

    @property
    def size(self) -> tuple[int, int]:
        return len(self.trained), self.reads

    @property
    def has_output(self) -> bool:
        return any("output" in roles for roles in self.trace.roles.values())

    @property
    def hides_branch(self) -> bool:
        """Whether the export has failed on a branch that the model may take in training."""
        return bool(self.trace.failure) and not self.is_rejected

    def is_like(self, other: Attempt) -> bool:
        """Return whether both attempts agree in all that affects the roles."""
        own, others = ((a.trace.failure, a.trace.roles, a.trained, a.reads, a.questions) for a in (self, other))
        return own == others and not self.is_rejected


_Tried = list[tuple[Choices, Attempt]]


def trace_branches(export: Callable[[Choices], Attempt], matrices: Collection[str]) -> ModelTrace:
    """Return the merged trace. `export` traces the model with given answers. `matrices` names its trained matrices."""
    attempts = _explore_all(export, has_symbols=True)
    has_failed = all(each.trace.failure for each in attempts)
    if any(each.gave_symbols and (has_failed or each.hides_branch) for each in attempts):
        with_numbers = _explore_all(export, has_symbols=False)
        if has_failed or not all(each.trace.failure for each in with_numbers):
            attempts = with_numbers
    if len(attempts) == 1 or all(each.trace.failure for each in attempts):
        return max(attempts, key=lambda each: each.hides_branch).trace
    return _merge(attempts, matrices)


def _explore_all(export: Callable[[Choices], Attempt], has_symbols: bool) -> list[Attempt]:
    first = Choices({}, has_symbols)
    return [attempt for _, attempt in _explore(export, first, export(first), settled=0)]


def _explore(export: Callable[[Choices], Attempt], choices: Choices, attempt: Attempt, settled: int) -> _Tried:
    """Try the other answers to the questions of `attempt`, last question first. Skip the first `settled` questions.

    If an answer changes nothing, as for a value that is only logged, it isn't combined with answers to later questions.
    """
    tried = [(choices, attempt)]
    for position, (question, count) in reversed(list(enumerate(attempt.questions.items()))[settled:]):
        # A tie goes to the latest attempt, so that changed answers add up. `if a or b:` needs both to be false.
        best_choices, best = max(reversed(tried), key=lambda pair: pair[1].size)
        for index in sorted(set(range(count)) - {choices.indices.get(question, 0)}):
            changed = best_choices._replace(indices={**best_choices.indices, question: index})
            other = export(changed)
            tried += [(changed, other)] if other.is_like(best) else _explore(export, changed, other, position + 1)
    return tried


def _merge(attempts: Sequence[Attempt], matrices: Collection[str]) -> ModelTrace:
    """Take each weight from the largest graph that trains it, since the smaller graphs have skipped something.

    Graphs without an output layer come last, since a guard may return `0 * sum(p.sum() for p in self.parameters())`.
    Such a graph counts only if it trains other weights, as a model that ends in an unknown layer does.
    """
    ranked = sorted(attempts, key=lambda each: (each.has_output, each.size), reverse=True)
    best = ranked[0]
    traces = [each.trace for each in ranked if each.has_output or not best.has_output or each.trained != best.trained]
    weights, roles, guessed = {}, {}, {}
    for name in dict.fromkeys(name for trace in traces for name in trace.weights):
        reading = [trace for trace in traces if name in trace.weights]
        sources = [trace for trace in reading if trace.weights[name].ready is not None] or reading
        weights[name] = sources[0].weights[name]
        if name in sources[0].roles:
            roles[name] = sources[0].roles[name]
        found = [set(trace.roles.get(name, ())) for trace in sources]
        guessed[name] = set(sources[0].guessed.get(name, ())).union(*(each ^ found[0] for each in found))
    # A branch that no attempt has completed may end in another layer.
    missed = [name for name in matrices if name not in weights or weights[name].ready is None]
    if missed or any(each.hides_branch for each in attempts):
        for name in [*missed, *(name for name in roles if "output" in roles[name])]:
            guessed.setdefault(name, set()).add("output")
    return ModelTrace(weights, roles=roles, guessed={name: tuple(sorted(of)) for name, of in guessed.items() if of})
