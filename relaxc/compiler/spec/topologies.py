"""Reads the value of `topology`. relaxc/protocol/topology/ checks later if it fits the number of workers."""

from __future__ import annotations

from pathlib import Path

from relaxc.compiler.spec.builtins import TOPOLOGIES
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, join_words, truncated
from relaxc.compiler.syntax.formatter import short_text
from relaxc.compiler.syntax.source import Source, decode
from relaxc.protocol.collectives.routes import ROUTES
from relaxc.protocol.topology.topology import FROM_FILE, Topology

LINE_FORMATS = {
    "edges": "write one edge on each line, with an optional weight: 0 1 0.25",
    "arrows": "write sender, receiver and an optional weight of the sender on each line: 0 1 0.25",
}
EXAMPLE = "write a topology such as ring, torus or lazy(ring)"


def read_topology(e: tree.Expression, report: Collector) -> Topology | None:
    """The topology that a folded expression names, except for WRAPPERS. Report an error and return None if it names
    none.
    """
    if not isinstance(e, tree.Name | tree.Call):
        report.error("RX0212", f"`{short_text(e)}` is not a topology", e.span, help=EXAMPLE)
        return None
    if not is_known(e, report):
        return None
    if name_of(e) in FROM_FILE:
        return _from_file(e, report)
    if isinstance(e, tree.Call) and (e.arguments or e.keywords):
        report.error("RX0107", f"too many arguments for {e.function}", e.span, f"{e.function} takes no arguments")
        return None
    return Topology(name_of(e))


def name_of(e: tree.Name | tree.Call) -> str:
    return e.name if isinstance(e, tree.Name) else e.function


def is_known(e: tree.Name | tree.Call, report: Collector) -> bool:
    """Whether `e` names a topology. Report an error if not."""
    name = name_of(e)
    if name in TOPOLOGIES:
        return True
    label = "this is a route; means have routes, mixes have topologies" if name in ROUTES else ""
    help_ = did_you_mean(name, TOPOLOGIES) or f"topologies are {join_words(TOPOLOGIES, 'and')}"
    report.error("RX0212", f"no topology `{truncated(name)}`", e.span, label, help_)
    return False


def wrapped_topology(e: tree.Name | tree.Call, report: Collector) -> tree.Expression | None:
    """The argument of one of WRAPPERS: `ring` of lazy(ring). Report an error and return None if there isn't exactly
    one."""
    if isinstance(e, tree.Call) and len(e.arguments) == 1 and not e.keywords:
        return e.arguments[0]
    message = f"`{name_of(e)}` takes another topology as its argument"
    report.error("RX0107", message, e.span, help=f"write {name_of(e)}(ring)")
    return None


# --- a file of edges or arrows


def _from_file(e: tree.Name | tree.Call, report: Collector) -> Topology | None:
    arguments = e.arguments if isinstance(e, tree.Call) and not e.keywords else ()
    if len(arguments) != 1 or not isinstance(arguments[0], tree.String):
        name = name_of(e)
        report.error("RX0107", f"`{name}` takes the name of a file", e.span, help=f'write {name}("links.txt")')
        return None
    text = _read_file(name_of(e), arguments[0], e.span.source, report)
    return None if text is None else _parse_edges(name_of(e), text, arguments[0], report)


def _read_file(kind: str, name: tree.String, source: Source, report: Collector) -> str | None:
    path = Path(source.name).parent / name.value
    try:
        if path.is_file() or not path.exists():
            return decode(path.read_bytes())
        reason = "not a file"  # reading a device may never end
    except (OSError, ValueError) as error:
        reason = (error.strerror if isinstance(error, OSError) and error.strerror else str(error)).lower()
    report.error("RX0213", f"can't read the {kind} in {truncated(name.value)!r}: {reason}", name.span,
                 help="the name is relative to the folder of the spec")  # fmt: skip
    return None


def _parse_edges(kind: str, text: str, name: tree.String, report: Collector) -> Topology | None:
    from relaxc.protocol.topology.edge_files import EdgesError, arrows_of_text, edges_of_text

    try:
        return Topology(kind, edges_of_text(text) if kind == "edges" else arrows_of_text(text))
    except EdgesError as error:
        message = f"line {error.line} of {truncated(name.value)!r}: {truncated(error.message, 100)}"
        report.error("RX0213", message, name.span, help=LINE_FORMATS[kind])
        return None
