"""Makes a Use of each `relax` statement: checks its selector and clauses, and gives the algorithm its arguments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from relaxc.compiler.check.arguments import check_values
from relaxc.compiler.check.definitions import AlgorithmDefinition, Definitions
from relaxc.compiler.check.knobs import KNOBS, NOT_IN_ALGORITHM, Clauses, Knobs, is_asynchronous
from relaxc.compiler.spec import library
from relaxc.compiler.spec.builtins import QUANTITIES
from relaxc.compiler.spec.expression_reader import ValueReader
from relaxc.compiler.spec.parameter_kinds import parameter_kinds
from relaxc.compiler.spec.params import ParamTable
from relaxc.compiler.spec.selectors import read_selector
from relaxc.compiler.spec.spec import Argument, Feedback, FileNames, Use
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, join_words, truncated
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.compiler.syntax.source import Span


@dataclass(frozen=True)
class StatementChecker:
    """Checks the statements of one file. `faulty` are the names of its algorithms whose bodies have errors.

    Methods report errors and then return None.
    """

    definitions: Definitions
    faulty: frozenset[str]
    report: Collector

    @property
    def params(self) -> ParamTable:
        return self.definitions.params

    def use(self, item: tree.Relax) -> Use | None:
        before = self.report.error_count
        selector = None if item.selector is None else self._selector(item.selector)
        for clause in item.clauses or ():
            self.params.mark_used(clause.value)
        use = self._relax_with(item, selector) if item.algorithm is not None else self._relax_quantity(item, selector)
        return use if self.report.error_count == before else None

    def _selector(self, e: tree.Expression) -> tree.Expression | None:
        with self.report.with_notes(self.params.mark_used(e)):
            return read_selector(e, self.params.values, self.report)

    def with_defaults(self, definition: tree.Algorithm) -> Use | None:
        """A use of an algorithm of this file with its defaults. None if a parameter has no default."""
        if definition.name in self.faulty or any(p.default is None for p in definition.parameters):
            return None
        before = self.report.error_count
        algorithm = AlgorithmDefinition(definition, self.definitions.names)
        arguments = self._arguments(algorithm, {}, definition.span)
        use = Use(definition.span, None, definition, arguments, f"relax with {definition.name}", algorithm.names)
        if not _has_all_arguments(use):
            return None
        if self.report.error_count == before:
            check_values(use, self.report)
        return use if self.report.error_count == before else None

    # --- relax with NAME

    def _relax_with(self, item: tree.Relax, selector: tree.Expression | None) -> Use | None:
        algorithm = self.definitions.algorithm(item.algorithm or "", item.target_span, self.report)
        if algorithm is None:
            return None
        definition = algorithm.definition
        clauses = self._clauses(item.clauses or (), {p.name: p.name for p in definition.parameters}, definition.name)
        return self._use(item, selector, algorithm, clauses)

    def _clauses(self, clauses: Sequence[tree.Clause], parameters: Mapping[str, str], subject: str) -> Clauses:
        """The clauses by parameter. `parameters` maps the keys that `subject` has to its parameters."""
        by_parameter: dict[str, tree.Clause] = {}
        for clause in clauses:
            parameter = parameters.get(clause.key)
            if parameter is None:
                self._report_unknown(clause, tuple(parameters), subject)
            elif parameter in by_parameter:
                first = by_parameter[parameter]
                self.report.error("RX0102", f"`{first.key}` is given twice", clause.key_span, "given again",
                                  "delete one of the two", [Label(first.key_span, "first given here")])  # fmt: skip
            else:
                by_parameter[parameter] = clause
        return by_parameter

    def _report_unknown(self, clause: tree.Clause, known: Sequence[str], subject: str) -> None:
        parameters = f"its parameters are {join_words(known, 'and')}" if known else "it has no parameters"
        help_ = did_you_mean(clause.key, known) or parameters
        self.report.error("RX0101", f"`{clause.key}` is not a parameter of `{subject}`", clause.key_span, help=help_)

    # --- relax QUANTITY

    def _relax_quantity(self, item: tree.Relax, selector: tree.Expression | None) -> Use | None:
        quantity = item.quantity or ""
        if quantity not in KNOBS:
            help_ = did_you_mean(quantity, QUANTITIES) or f"relax {join_words(QUANTITIES)}"
            self.report.error("RX0103", f"`{truncated(quantity)}` can't be relaxed", item.target_span, help=help_)
            return None
        knobs = KNOBS[quantity]
        clauses = self._knobs(item.clauses or (), knobs, quantity)
        self._check_switches(clauses, knobs)
        name = knobs.choose_algorithm(clauses, self.definitions.names)
        if name in knobs.synchronous_only and is_asynchronous(clauses, self.definitions.names):
            help_ = "use modulo(8bit), which decodes near the receiver's own value, or a delay in iterations"
            message = f"{quantity} with this codec can't be exchanged asynchronously"
            self.report.error("RX0203", message, clauses["late"].span, knobs.synchronous_only[name], help_)
            return None
        (definition,) = [i for i in library.knobs(name).items if isinstance(i, tree.Algorithm)]
        clauses = self._without_missing_parameters(clauses, definition)
        use = self._use(item, selector, AlgorithmDefinition(definition, FileNames({}, {})), clauses)
        if use is not None:
            self._warn_idle_feedback(use, clauses.get("feedback"))
            self._check_ranges(use, knobs)
        return use

    def _check_switches(self, clauses: Clauses, knobs: Knobs) -> None:
        names = self.definitions.names
        for knob, switch in knobs.switches.items():
            if (clause := clauses.get(knob)) is None:
                continue
            with self.report.with_notes(self.params.mark_used(clause.value)):
                word = ValueReader(names, {}, self.report).switch(clause.value, knob, switch.words)
            if word is not None and (reason := switch.why_idle(clauses, names)) is not None:
                self._warn_no_effect(clause, reason)

    def _check_ranges(self, use: Use, knobs: Knobs) -> None:
        for argument in use.arguments:
            valid, value = knobs.ranges.get(argument.name), argument.value
            if valid is not None and isinstance(value, int | float) and value not in valid:
                message = f"`{argument.name}` can't be {value:g} here"
                self.report.error("RX0243", message, argument.span, valid.reason, f"write a number {valid}")

    def _knobs(self, clauses: Sequence[tree.Clause], knobs: Knobs, quantity: str) -> Clauses:
        for clause in clauses:
            if clause.key in knobs.ignored:
                self._warn_no_effect(clause, knobs.ignored[clause.key])
            elif clause.key not in knobs.parameters:
                self._report_unknown_knob(clause, knobs, quantity)
        known = [clause for clause in clauses if clause.key in knobs.parameters]
        return self._clauses(known, knobs.parameters, quantity)

    def _report_unknown_knob(self, clause: tree.Clause, knobs: Knobs, quantity: str) -> None:
        key, span = clause.key, clause.key_span
        if key == "every" and quantity == "gradients":
            message = "gradients are exchanged in every iteration"
            help_ = "accumulate with relaxed.no_sync(), or exchange the sum of updates with `relax updates`"
            self.report.error("RX0111", message, span, "gradients have no `every`", help_)
        elif key == "phase":
            help_ = "write an algorithm with phases, and run it by `relax with`"
            self.report.error("RX0190", f"`relax {quantity}` can't have a phase", span, help=help_)
        else:
            help_ = did_you_mean(key, knobs.parameters) or f"its knobs are {join_words(knobs.names, 'and')}"
            self.report.error("RX0101", f"`{key}` is not a knob of {quantity}", span, help=help_)

    def _without_missing_parameters(self, clauses: Clauses, definition: tree.Algorithm) -> Clauses:
        """The clauses whose parameters the chosen algorithm has. Warn of the others."""
        parameters = {p.name for p in definition.parameters}
        for parameter, clause in clauses.items():
            if parameter not in parameters and parameter in NOT_IN_ALGORITHM:
                self._warn_no_effect(clause, NOT_IN_ALGORITHM[parameter])
        return {parameter: clause for parameter, clause in clauses.items() if parameter in parameters}

    def _warn_no_effect(self, clause: tree.Clause, reason: str) -> None:
        self.report.warn("RX0303", f"`{clause.key}` has no effect here", clause.span, reason, "delete it")

    def _warn_idle_feedback(self, use: Use, clause: tree.Clause | None) -> None:
        values = {a.name: a.value for a in use.arguments}
        if clause is None or values.get("compress") is not None:
            return
        if values.get("feedback") not in (Feedback.NONE, Feedback.AUTO):
            label = "without a codec there is no compression error"
            self.report.warn("RX0303", "`feedback` has no effect here", clause.span, label,
                             "add `compress`, or delete it")  # fmt: skip

    # --- arguments

    def _use(
        self, item: tree.Relax, selector: tree.Expression | None, algorithm: AlgorithmDefinition, clauses: Clauses
    ) -> Use | None:
        before = self.report.error_count
        definition = algorithm.definition
        arguments = self._arguments(algorithm, clauses, item.target_span)
        use = Use(item.span, selector, definition, arguments, formatter.statement(item), algorithm.names)
        if self.report.error_count > before or not _has_all_arguments(use):
            return None
        is_faulty = definition.name in self.faulty and self.definitions.algorithms.get(definition.name) is definition
        if not is_faulty:
            check_values(use, self.report)
        return use

    def _arguments(self, algorithm: AlgorithmDefinition, clauses: Clauses, target: Span) -> tuple[Argument, ...]:
        definition = algorithm.definition
        kinds = parameter_kinds(definition)
        arguments = []
        for parameter in definition.parameters:
            kind, clause = kinds.get(parameter.name), clauses.get(parameter.name)
            if clause is None and parameter.default is None:
                message = f"`{definition.name}` requires the parameter `{parameter.name}`"
                help_ = f"write {parameter.name} = ..."
                self.report.error("RX0107", message, target, help=help_)
            elif kind is not None:
                argument = self._argument(parameter, kind, clause, algorithm)
                arguments += [] if argument is None else [argument]
        return tuple(arguments)

    def _argument(
        self, parameter: tree.FormalParameter, kind: str, clause: tree.Clause | None, algorithm: AlgorithmDefinition
    ) -> Argument | None:
        """The value of the clause, or else of the parameter's default."""
        before = self.report.error_count
        names, e = (self.definitions.names, clause.value) if clause else (algorithm.names, parameter.default)
        assert e is not None, "the caller has checked that there is a clause or a default"
        with self.report.with_notes(self.params.mark_used(e) if clause else ()):
            value = ValueReader(names, {}, self.report).value(kind, e)
        if self.report.error_count > before or (value is None and kind != "codec"):
            return None
        return Argument(parameter.name, "number" if kind == "length" else kind, value, e.span)


def _has_all_arguments(use: Use) -> bool:
    """Whether each parameter that the body names has a value. It has none if it comes from a param with an error."""
    return {argument.name for argument in use.arguments} >= parameter_kinds(use.definition).keys()
