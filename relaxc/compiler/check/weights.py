"""Chooses the algorithm of `relax weights`, the form of its codec and its period from the statement's clauses.

A mix of compressed weights would keep the compression error for ever. There are two ways to avoid this error:

- Workers send the compressed change of their weights (CHOCO-SGD). This works with each codec, but a receiver needs all
  earlier changes. So the neighbours must stay the same, and no message may be dropped.
- Workers send the weights themselves, with a codec whose error is smaller than the difference between neighbours
  (Moniqua, SwarmSGD). Each message stands alone, so this works with each topology and each delay.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from relaxc.compiler.spec import library
from relaxc.compiler.spec.builtins import AUTO
from relaxc.compiler.spec.codecs import decodes_near
from relaxc.compiler.spec.expression_reader import ValueReader
from relaxc.compiler.spec.params import fold, number_node, number_of
from relaxc.compiler.spec.spec import Async, CodecUse, FileNames
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector, Diagnostic, Label
from relaxc.compiler.syntax.formatter import short_text
from relaxc.plan.topology.registry import changes

MODULO_WIDTHS = (4, 8)
"""The widths that can stand for `modulo`: `4bit` and `8bit`. With fewer bits, the automatic unit of `modulo` would
grow with its own rounding errors."""
CASTS = ("fp16", "bf16", "exact")
"""The codecs of the library that are precise enough for the weights themselves."""


class Refusal(NamedTuple):
    """The error for the value of a clause. `substitute` is a value that works in its place, or None."""

    error: Diagnostic
    substitute: tree.Expression | None = None


@dataclass(frozen=True)
class WeightClauses:
    """The clauses of a `relax weights`, by the parameter that they set. Only their combination is checked here."""

    clauses: Mapping[str, tree.Clause]
    names: FileNames

    def algorithm(self) -> str:
        """Return the name of the file in specs/builtin/."""
        value = self._folded_codec
        if "compress" not in self.clauses or (isinstance(value, tree.Name) and value.name == "none"):
            return "weights"
        return "weights_near" if self._sends_weights else "weights_compressed"

    def implied(self) -> dict[str, tree.Clause]:
        """Return the clauses that follow from the written ones: `modulo` for a width, and the period for a delay."""
        implied = {}
        if (width := self._modulo_width) is not None:
            span = self.clauses["compress"].value.span
            bits, unit = tree.Quantity(span, width, "bit"), tree.Keyword(span, "unit", tree.Name(span, AUTO))
            implied["compress"] = tree.Clause(span, "compress", span, tree.Call(span, "modulo", (bits,), (unit,)))
        if "period" not in self.clauses and isinstance(delay := self._delay, int) and delay > 0:
            span = self.clauses["late"].value.span
            implied["period"] = tree.Clause(span, "every", span, number_node(delay + 1.0, span))
        return implied

    def refused_codec(self) -> Refusal | None:
        """Refuse a codec that can only send changes, if a receiver may not get all of them."""
        if self._codec is None or self._sends_weights or self._gets_all_messages:
            return None
        value = self.clauses["compress"].value
        start = f"weights can't be sent in `{short_text(value)}`"
        if self._has_changing_topology:
            code, message = "RX0314", f"{start} over `{short_text(self.clauses['topology'].value)}`"
            reason = "a new neighbour lacks the earlier ones"
        else:
            code, message = "RX0374", f"{start} asynchronously"
            reason = "an asynchronous message may be dropped"
        label = Label(value.span, f"this codec sends changes of the weights, and {reason}")
        note = "`8bit`, `4bit`, `fp16`, `bf16` and `modulo` work with each topology and each delay"
        return Refusal(Diagnostic(code, message, (label,), (note,)), tree.Quantity(value.span, 4.0, "bit"))

    def refused_period(self) -> Refusal | None:
        """Refuse a period with which a mix may start before the previous one is applied."""
        value, delay = self.clauses["period"].value, self._delay
        period = self._reader.period(value)
        if period is None or not isinstance(delay, int) or delay == 0:
            return None
        is_random = period.how == "geometric"
        if not is_random and (number_of(period.value) or 0) > delay:
            return None
        written = f"`every = {short_text(value)}` and `delay = {short_text(self.clauses['late'].value)}`"
        message = f"with {written}, a mix {'may start' if is_random else 'starts'} before the previous one is applied"
        label = Label(value.span, "the same difference would be corrected more than once, and the weights may diverge")
        return Refusal(Diagnostic("RX0373", message, (label,)), number_node(delay + 1.0, value.span))

    @property
    def _sends_weights(self) -> bool:
        """Whether workers encode their weights, and not the changes."""
        if (codec := self._codec) is None:
            return False
        is_cast = codec.name in CASTS and codec.definition is library.codec(codec.name)
        return decodes_near(codec) or self._modulo_width is not None or (is_cast and not self._gets_all_messages)

    @property
    def _modulo_width(self) -> float | None:
        """The bits of a codec such as `8bit`, if it stands for `modulo` in this statement."""
        value = self._folded_codec
        if not isinstance(value, tree.Quantity) or value.unit != "bit" or self._gets_all_messages:
            return None
        return value.value if value.value in MODULO_WIDTHS else None

    @property
    def _gets_all_messages(self) -> bool:
        return not self._has_changing_topology and not isinstance(self._delay, Async)

    @property
    def _has_changing_topology(self) -> bool:
        clause = self.clauses.get("topology")
        topology = None if clause is None else self._reader.topology(clause.value)
        return topology is not None and changes(topology)

    @property
    def _delay(self) -> int | Async | None:
        clause = self.clauses.get("late")
        return 0 if clause is None else self._reader.delay(clause.value)

    @property
    def _codec(self) -> CodecUse | None:
        clause = self.clauses.get("compress")
        return None if clause is None else self._reader.codec(clause.value)

    @property
    def _folded_codec(self) -> tree.Expression | None:
        clause = self.clauses.get("compress")
        return None if clause is None else fold(clause.value, self.names.params, Collector())

    @property
    def _reader(self) -> ValueReader:
        return ValueReader(self.names, {}, Collector())
