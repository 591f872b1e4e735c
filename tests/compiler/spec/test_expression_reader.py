"""Values of expressions in the body of an algorithm, with the arguments of a use."""

from pathlib import Path

import pytest

from relaxc.compiler.check.check import check
from relaxc.compiler.spec.expression_reader import ValueReader
from relaxc.compiler.spec.spec import Feedback, Use
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.diagnostics import Collector, Source, SpecError
from relaxc.compiler.syntax.parser import parse, parse_expression
from relaxc.plan.topology.topology import Topology

TEXT = """
param width = 4bit
param graph = lazy(ring)
param share = 25%
codec own_codec(n = 2) { send v: uint(n) = x  receive = v }
algorithm a(p = geometric(4), q = 8, k = 3, c = own_codec(3), g = torus, f = worker, r = gather, keep = 1%, n = 100) {
  step
  every p {
    every q { after k { weight += keep + q } }
    phase first for n { grad = sum(grad, compress = c, feedback = f, route = r) }
    weight = mix(weight, g) * width * share
  }
}
relax with a
"""


@pytest.fixture(scope="module")
def use() -> Use:
    (checked,) = check(parse(Source("t.relax", TEXT))).uses
    return checked


def expression(text: str) -> tree.Expression:
    return parse_expression(Source("body", text))


@pytest.mark.parametrize(
    ("written", "value"),
    [("3", 3), ("1%", 0.01), ("8bit", 8), ("2steps", 2), ("k", 3), ("q", 8), ("keep * 2", 0.02), ("share", 0.25),
     ("2 ^ k - q / 4", 6), ("width", 4), ("clamp(k, 0, 2)", 2), ("mod(-1, k)", 2), ("-n", -100)],
)  # fmt: skip
def test_numbers(use: Use, written: str, value: float) -> None:
    report = Collector()
    assert ValueReader.for_use(use, report).number(expression(written)) == pytest.approx(value, rel=1e-15)
    assert report.errors == []


def test_numbers_by_name(use: Use) -> None:
    found = {
        name: ValueReader.for_use(use, Collector()).number_named(name)
        for name in ("k", "q", "p", "keep", "share", "width", "c", "graph")
    }
    assert found == {"k": 3, "q": 8, "p": None, "keep": 0.01, "share": 0.25, "width": 4, "c": None, "graph": None}
    assert ValueReader.for_use(use, Collector()).number_named("weight") is None


def test_codecs(use: Use) -> None:
    report = Collector()
    written = ["c", "own_codec", "minmax(k)", "qsgd(2 * k)", "width"]
    assert [str(ValueReader.for_use(use, report).codec(expression(e))).partition(",")[0] for e in written] == [
        "own_codec(n = 3)", "own_codec(n = 2)", "minmax(bits = 3", "qsgd(bits = 6", "quadratic(bits = 4",
    ]  # fmt: skip
    assert ValueReader.for_use(use, report).codec(expression("none")) is None
    assert report.errors == []


def test_topologies(use: Use) -> None:
    report = Collector()
    assert ValueReader.for_use(use, report).topology(expression("g")) == Topology("torus")
    assert ValueReader.for_use(use, report).topology(expression("lazy(g)")) == Topology("lazy", (Topology("torus"),))
    assert ValueReader.for_use(use, report).topology(expression("graph")) == Topology("lazy", (Topology("ring"),))
    assert report.errors == []


def test_feedback_route_delay_and_length(use: Use) -> None:
    report = Collector()
    assert ValueReader.for_use(use, report).feedback(expression("f")) is Feedback.WORKER
    assert ValueReader.for_use(use, report).feedback(expression("none")) is Feedback.NONE
    assert ValueReader.for_use(use, report).route(expression("r")) == "gather"
    assert ValueReader.for_use(use, report).delay(expression("k")) == 3
    assert ValueReader.for_use(use, report).delay(expression("k + 1")) == 4
    assert ValueReader.for_use(use, report).length(expression("n / 4")) == 25
    assert report.errors == []


@pytest.mark.parametrize(
    ("written", "how", "value"),
    [("p", "geometric", "4"), ("k", "number", "k"), ("2 * k", "number", "2 * k"), ("staggered(q)", "staggered", "q"),
     ("q", "number", "8"), ("where(t < 5, 1, k)", "number", "where(t < 5, 1, k)")],
)  # fmt: skip
def test_periods(use: Use, written: str, how: str, value: str) -> None:
    period = ValueReader.for_use(use, Collector()).written_period(expression(written))
    assert period is not None and (period.how, formatter.expression(period.value)) == (how, value)


def test_wrong_values_are_reported(use: Use) -> None:
    report = Collector()
    assert ValueReader.for_use(use, report).topology(expression("c")) is None
    assert ValueReader.for_use(use, report).delay(expression("p")) is None
    assert ValueReader.for_use(use, report).number(expression("g + 1")) is None
    assert [d.code for d in report.errors] == ["RX0212", "RX0203", "RX0105"]


# --- the file of edges


def with_edges(folder: Path, written: str) -> Use:
    (folder / "links.txt").write_text(written)
    spec = folder / "spec.relax"
    spec.write_text('relax weights { topology = edges("links.txt") }')
    (checked,) = check(parse(Source.read(spec))).uses
    return checked


def test_a_file_of_edges_is_relative_to_the_spec(tmp_path: Path) -> None:
    checked = with_edges(tmp_path, "# links\n0 1 0.5\n\n1 2 0.25  # slow\n")
    assert checked.arguments[0].value == Topology("edges", ((0, 1, 0.5), (1, 2, 0.25)))
    assert with_edges(tmp_path, "0 1\n1 2\n").arguments[0].value == Topology("edges", ((0, 1), (1, 2)))


@pytest.mark.parametrize("written", ["", "0\n", "0 0\n", "0 1 2 3\n", "0 x\n", "0 1 -1\n", "0 1\n1 0\n", "\0\xff"])
def test_invalid_edges_are_reported(tmp_path: Path, written: str) -> None:
    with pytest.raises(SpecError) as caught:
        with_edges(tmp_path, written)
    assert [d.code for d in caught.value.diagnostics] == ["RX0213"]
