"""Makes a Use of each `relax` statement: checks its selector and clauses, and gives the algorithm its arguments.

The algorithm's body is then checked with these arguments: whether its codecs, periods, delays and numbers are valid.

The statements `relax gradients`, `weights`, `updates` and `momentum` each run an algorithm of specs/knobs/. A statement
has knobs (`compress`, `every`, ...). They choose the algorithm, and set its parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from relaxc.compiler.check.algorithm_bodies import AlgorithmDefinition, Definitions
from relaxc.compiler.spec import library
from relaxc.compiler.spec.builtins import PERIODS, QUANTITIES, Where, arity
from relaxc.compiler.spec.codecs import decodes_near
from relaxc.compiler.spec.expression_reader import ValueReader
from relaxc.compiler.spec.parameter_kinds import Site, expected_kinds, parameter_kinds, sites
from relaxc.compiler.spec.params import ARITHMETIC, ParamTable, names_in, number_of, subexpressions
from relaxc.compiler.spec.selectors import read_selector
from relaxc.compiler.spec.spec import Argument, Async, Feedback, FileNames, Period, Use
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.diagnostics import Collector, Diagnostic, Label, Span, did_you_mean, join_words, truncated
from relaxc.compiler.syntax.formatter import short_text

Clauses = Mapping[str, tree.Clause]
"""The clauses of a statement by the name of the parameter that they set."""
COMPENSATED_DELAY = "gradients_late"
"""The algorithm of `relax gradients` with a delay and weight prediction."""


def check_values(use: Use, report: Collector) -> None:
    """Report the mistakes that these arguments cause in the body."""
    by_name = {argument.name: argument for argument in use.arguments}
    for site in sites(use.definition.body):
        arguments = [by_name[name] for name in dict.fromkeys(names_in(site.value)) if name in by_name]
        notes = tuple(f"`{a.name}` is {_text(a)} in `{truncated(use.title)}`" for a in arguments)
        site_report = Collector(notes=notes)
        _check_site(site, ValueReader(use.names, by_name, site_report))
        for error in site_report.errors:
            report.add_error(_at_argument(error, arguments, use))


def _at_argument(error: Diagnostic, arguments: Sequence[Argument], use: Use) -> Diagnostic:
    """Move an error from an algorithm of the library to the user's argument that causes it."""
    span = next((a.span for a in arguments if a.span.source is use.span.source), None)
    if span is None or error.labels[0].span.source is use.span.source:
        return error
    return replace(error, labels=(Label(span, error.labels[0].text), *error.labels))


def _check_site(site: Site, reader: ValueReader) -> None:
    before = reader.report.error_count
    for kind, name in expected_kinds(site):
        if kind == "number":
            _check_number(name, reader)
    if reader.report.error_count > before or site.kind == "number":
        return
    if site.kind != "period":
        reader.value(site.kind, site.value)
    elif all(_is_constant(part, reader) for part in subexpressions(site.value)):  # others are known in training only
        reader.period(site.value)


def _check_number(name: tree.Name, reader: ValueReader) -> None:
    """Report a param or parameter that stands in arithmetic and is not a number."""
    argument = reader.arguments.get(name.name)
    help_ = None
    if name.name in reader.constants:
        value = reader.constants[name.name]
        if value is None or number_of(value) is not None:
            return
        text = short_text(value)
    elif argument is not None:
        text = _text(argument)
        if isinstance(argument.value, Async):
            help_ = "give a number of iterations; `async` can't be used in arithmetic"
    else:
        return
    message = f"`{name.name}` is {text}, which is not a number"
    reader.report.error("RX0209", message, name.span, "arithmetic takes numbers", help_)


def _text(argument: Argument) -> str:
    value = argument.value
    if isinstance(value, Period):
        number = short_text(value.value)
        return number if value.how == "number" else f"{value.how}({number})"
    return "none" if value is None else truncated(str(value))


def _is_constant(part: tree.Expression, reader: ValueReader) -> bool:
    match part:
        case tree.Name(name=name):
            return name in reader.constants or name in reader.arguments
        case tree.Call(function=function):
            return function in PERIODS or arity(function, Where.CONSTANT) is not None
        case tree.Binary(operator=operator):
            return operator in ARITHMETIC
        case tree.Unary(operator=operator):
            return operator == "-"
    return not isinstance(part, tree.Attribute)


@dataclass(frozen=True)
class Interval:
    """The numbers from `least` up to, but not including, `below`. If `open_`, `least` is not included either.
    `reason` describes the effect of a number outside the range."""

    least: float
    below: float
    reason: str
    open_: bool = False

    def __contains__(self, value: float) -> bool:
        return (self.least < value if self.open_ else self.least <= value) and value < self.below

    def __str__(self) -> str:
        first = f"{'above' if self.open_ else 'from'} {self.least:g}"
        return first if self.below == math.inf else f"{first}, below {self.below:g}"


@dataclass(frozen=True)
class Switch:
    """A knob whose value is one of `words`; the first word is the default. `why_idle` returns the reason why the knob
    has no effect beside the other clauses, or None if it has an effect."""

    words: tuple[str, ...]
    why_idle: Callable[[Clauses, FileNames], str | None]


@dataclass(frozen=True)
class Knobs:
    """The knobs of one statement."""

    parameters: Mapping[str, str]
    """The parameter that each knob sets."""
    choose_algorithm: Callable[[Clauses, FileNames], str]
    """Returns the name of a file in specs/knobs/. Its algorithm may lack some of the parameters."""
    ignored: Mapping[str, str] = field(default_factory=dict)
    """Knobs without effect, each with the reason."""
    synchronous_only: Mapping[str, str] = field(default_factory=dict)
    """Algorithms that can't be asynchronous, each with the reason."""
    ranges: Mapping[str, Interval] = field(default_factory=dict)
    switches: Mapping[str, Switch] = field(default_factory=dict)
    """Knobs that only choose the algorithm, and are no parameters of it."""

    @property
    def names(self) -> tuple[str, ...]:
        """One knob for each parameter."""
        by_parameter: dict[str, str] = {}
        for knob, parameter in self.parameters.items():
            by_parameter.setdefault(parameter, knob)
        return tuple(by_parameter.values())


def _gradients(clauses: Clauses, names: FileNames) -> str:
    """Choose the algorithm of `relax gradients`. A delay is compensated, unless `compensate = none` is given."""
    is_compensated = _delay_suffix(clauses, names) == "_late" and not _is_none(clauses.get("compensate"), names)
    return COMPENSATED_DELAY if is_compensated else "gradients"


def _without_delay(clauses: Clauses, names: FileNames) -> str | None:
    return "there is no delay to compensate for" if _delay(clauses, names) == 0 else None


def _weights(clauses: Clauses, names: FileNames) -> str:
    """Choose the algorithm of `relax weights`. A direct mix of compressed weights would keep the compression error for
    ever. So with a codec, workers send their changes, unless the codec decodes near the receiver's own value."""
    clause = clauses.get("compress")
    if clause is None or _is_none(clause, names):
        return f"weights{_delay_suffix(clauses, names)}"
    codec = ValueReader(names, {}, Collector()).codec(clause.value)
    if codec is None or not decodes_near(codec):
        return "weights_compressed"
    return "weights_near_async" if is_asynchronous(clauses, names) else "weights_near"


def _is_none(clause: tree.Clause | None, names: FileNames) -> bool:
    """Whether the clause is given and its value is `none`, directly or through a param."""
    if clause is None or not isinstance(clause.value, tree.Name):
        return False
    value = names.params.get(clause.value.name, clause.value)
    return isinstance(value, tree.Name) and value.name == "none"


def _updates(clauses: Clauses, names: FileNames) -> str:
    return f"updates{_delay_suffix(clauses, names)}"


def _delay_suffix(clauses: Clauses, names: FileNames) -> str:
    delay = _delay(clauses, names)
    if isinstance(delay, Async):
        return "_async"
    return "" if delay == 0 else "_late"


def _delay(clauses: Clauses, names: FileNames) -> int | Async | None:
    """The delay of a statement. None after an error, which is reported when the argument is read again."""
    clause = clauses.get("late")
    return 0 if clause is None else ValueReader(names, {}, Collector()).delay(clause.value)


def is_asynchronous(clauses: Clauses, names: FileNames) -> bool:
    return isinstance(_delay(clauses, names), Async)


MOMENTUM = Interval(0.0, 1.0, "the momentum would grow without bound, or change its sign in each step")
NO_TOPOLOGY = "only a mix of weights has a topology; this is the mean of all workers"
KNOBS = {
    "gradients": Knobs(
        {"compress": "compress", "feedback": "feedback", "delay": "late", "compensate": "compensate",
         "route": "route", "topology": "route"},
        _gradients,
        switches={"compensate": Switch(("auto", "none"), _without_delay)},
    ),
    "weights": Knobs(
        {"topology": "topology", "every": "period", "delay": "late", "compress": "compress", "gamma": "gamma"},
        _weights,
        {"route": "weights are sent to the neighbours in `topology`",
         "feedback": "the algorithm corrects the compression error itself"},
        {"weights_compressed": "each change builds on all earlier ones, so they must arrive in order"},
    ),
    "updates": Knobs(
        {"every": "period", "compress": "compress", "rate": "rate", "momentum": "momentum", "ramp": "ramp",
         "delay": "late", "feedback": "feedback", "route": "route"},
        _updates,
        {"topology": NO_TOPOLOGY},
        ranges={"rate": Interval(0.0, math.inf, "the weights would not follow the mean update, or move away from it",
                              open_=True),
                "momentum": MOMENTUM,
                "ramp": Interval(0.0, math.inf, "the momentum of the first rounds would be negative or undefined")},
    ),
    "momentum": Knobs(
        {"warmup": "warmup", "compress": "compress", "feedback": "feedback", "b1": "b1", "b2": "b2", "eps": "eps"},
        lambda clauses, names: "momentum",
        {"topology": NO_TOPOLOGY},
        ranges={"b1": MOMENTUM, "b2": MOMENTUM, "eps": Interval(0.0, math.inf, "Adam divides by the root plus eps")},
    ),
}  # fmt: skip

NOT_IN_ALGORITHM = {"gamma": "only a compressed mix of weights uses gamma"}
"""Why a knob has no effect if the chosen algorithm lacks its parameter."""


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
            valid = knobs.ranges.get(argument.name)
            value = argument.value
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
            self.report.warn(
                "RX0303", "`feedback` has no effect here", clause.span, label, "add `compress`, or delete it"
            )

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
            elif kind is not None and (argument := self._argument(parameter, kind, clause, algorithm)) is not None:
                arguments.append(argument)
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
    """Whether each parameter that the body names has a value. A param with an error gives no value."""
    return {argument.name for argument in use.arguments} >= parameter_kinds(use.definition).keys()
