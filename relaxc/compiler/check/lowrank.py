"""Expands `relax gradients { compress = lowrank(4) }`, which is short for `relax with powersgd { r = 4 }`."""

from dataclasses import replace

from relaxc.compiler.spec.builtins import LOWRANK
from relaxc.compiler.spec.expression_reader import name_of
from relaxc.compiler.spec.params import fold
from relaxc.compiler.spec.spec import FileNames
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector

ALGORITHM, RANK = "powersgd", "r"
"""The algorithm of the library, and its parameter."""


def lowrank_in(clause: tree.Clause, names: FileNames) -> tree.Name | tree.Call | None:
    """Return the value of a clause `compress = lowrank(...)`, also if a param holds it. Otherwise return None."""
    value = fold(clause.value, names.params, Collector()) if clause.key == "compress" else None
    return value if isinstance(value, tree.Name | tree.Call) and name_of(value) == LOWRANK else None


def can_expand(statement: tree.Relax) -> bool:
    """Whether `lowrank` may stand in this statement: it is `relax gradients`, and has no further clause."""
    return statement.quantity == "gradients" and len(statement.clauses or ()) == 1


def expanded(statement: tree.Relax, lowrank: tree.Name | tree.Call, report: Collector) -> tree.Relax | None:
    """Return the statement that runs the library's algorithm, or None after an error."""
    match lowrank:
        case (
            tree.Call(arguments=(rank,), keywords=())
            | tree.Call(arguments=(), keywords=(tree.Keyword(name="rank", value=rank),))
        ):
            clause = tree.Clause(lowrank.span, RANK, lowrank.span, rank)
            return replace(statement, quantity=None, algorithm=ALGORITHM, clauses=(clause,))
    report.error("RX0107", f"`{LOWRANK}` takes one argument, the rank", lowrank.span, help=f"write {LOWRANK}(4)")
    return None
