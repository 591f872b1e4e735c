"""The algorithm and the arguments of each `relax` statement."""

import pytest

from relaxc.compiler.check.check import check
from relaxc.compiler.spec import library
from relaxc.compiler.spec.parameter_kinds import parameter_kinds
from relaxc.compiler.spec.spec import Period, Spec, Use
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.diagnostics import Source, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.topology.topology import Topology


def spec(text: str) -> Spec:
    return check(parse(Source("t.relax", text)))


def use(text: str) -> Use:
    (checked,) = spec(text).uses
    return checked


def texts(checked: Use) -> dict[str, str]:
    """Each argument as text."""
    return {argument.name: _text(argument.value) for argument in checked.arguments}


def _text(value: object) -> str:
    return f"{value.how} {formatter.expression(value.value)}" if isinstance(value, Period) else str(value)


# --- relax gradients, weights, updates and momentum


@pytest.mark.parametrize(
    ("written", "algorithm"),
    [
        ("gradients", "gradients"),
        ("gradients { compress = 8bit, delay = 1 }", "gradients_late"),
        ("gradients { delay = 2, compensate = auto }", "gradients_late"),
        ("gradients { delay = 1, compensate = none }", "gradients"),
        ("gradients { delay = 0 }", "gradients"),
        ("weights", "weights"),
        ("weights { compress = none, delay = 2 }", "weights"),
        ("weights { compress = 8bit }", "weights_compressed"),
        ("weights { compress = modulo(8bit) }", "weights_near"),
        ("updates", "updates"),
        ("updates { compress = 4bit, delay = 0 }", "updates"),
        ("updates { delay = 5 }", "updates_late"),
        ("momentum { warmup = 10 }", "momentum"),
    ],
)
def test_statements_run_algorithms_of_the_library(written: str, algorithm: str) -> None:
    checked = use(f"relax {written}")
    assert checked.definition.name == algorithm
    (definition,) = [item for item in library.builtin(algorithm).items if isinstance(item, tree.Algorithm)]
    assert checked.definition.body is definition.body


def test_the_value_of_a_param_chooses_the_algorithm() -> None:
    assert use("param c = none relax weights { compress = c }").definition.name == "weights"
    assert use("param c = 1bit relax weights { compress = c }").definition.name == "weights_compressed"
    assert use("param c = none relax gradients { delay = 1, compensate = c }").definition.name == "gradients"
    assert use("param k = 3 relax updates { delay = k }").definition.name == "updates_late"
    assert use("param k = 0 relax updates { delay = k }").definition.name == "updates"
    assert use("param c = modulo(8) relax weights { compress = c, delay = async }").definition.name == "weights_near"


def test_a_codec_of_the_file_chooses_the_algorithm() -> None:
    near = "codec c() { send v: f32 = x  receive near y = v + 0 * y }"
    assert use(near + "relax weights { compress = c }").definition.name == "weights_near"


def test_clauses_of_weights() -> None:
    checked = use("relax weights { topology = torus, every = 4, delay = 2, compress = 2bit, gamma = 10% }")
    assert texts(checked) == {
        "compress": "two_means(block = 64)",
        "topology": "torus",
        "period": "number 4",
        "late": "2",
        "gamma": "0.1",
    }
    assert checked.title == "relax weights { topology = torus, every = 4, delay = 2, compress = 2bit, gamma = 10% }"


def test_clauses_of_updates() -> None:
    checked = use("relax updates { every = staggered(100), rate = 0.5, momentum = 0.8, delay = 5, route = gather }")
    assert texts(checked) == {
        "late": "5", "period": "staggered 100", "compress": "None", "feedback": "auto", "route": "gather", "rate": "0.5",
        "momentum": "0.8", "ramp": "10",
    }  # fmt: skip


@pytest.mark.parametrize("delay", ["0", "2", "async"])
def test_updates_leave_the_route_to_the_codec(delay: str) -> None:
    assert texts(use(f"relax updates {{ delay = {delay}, compress = topk(1%) }}"))["route"] == "auto"


@pytest.mark.parametrize("path", ["gradients", "gradients_late", "weights", "weights_compressed", "weights_near",
                                  "updates", "updates_late", "momentum"])  # fmt: skip
def test_algorithms_of_statements_have_no_errors(path: str) -> None:
    """A `relax` statement doesn't check names, functions and structure of the library's algorithms."""
    source = library.builtin(path).source
    arguments = {
        "gradients_late": "late = 1",
        "weights_compressed": "compress = 1bit",
        "weights_near": "compress = modulo(8)",
        "updates_late": "late = 5",
    }
    checked = spec(source.text + f"relax with {path} {{ {arguments.get(path, '')} }}")
    warnings = [warning.message for warning in checked.warnings if warning.code != "RX0334"]
    # Only the runtime reads this anchor, to undo the start of a dropped round.
    assert warnings == (["the state `anchor` is never read"] if path == "updates_late" else [])
    assert checked.uses[0].definition.name == path


# --- relax with


CHOCO = """
algorithm mine(topology = ring, compress = 1bit, gamma = 0.4, period = geometric(4), late = 2) {
  state seen = 0
  step
  every period {
    let change = encode(weight - seen, compress)
    after late { weight += gamma * mix(change, topology) }
    seen += decode(change)
  }
}
"""


def test_defaults_of_an_algorithm() -> None:
    assert texts(use(CHOCO + "relax with mine")) == {
        "topology": "ring", "compress": "onebit(block = 2048)", "gamma": "0.4", "period": "geometric 4", "late": "2",
    }  # fmt: skip


def test_arguments_of_an_algorithm() -> None:
    text = "param g = 2 relax with mine { period = g * 3, topology = lazy(shuffled(chain)), gamma = g / 8 }"
    checked = use(CHOCO + text)
    assert texts(checked) == {
        "topology": "lazy(shuffled(chain))", "compress": "onebit(block = 2048)", "gamma": "0.25", "period": "number 6",
        "late": "2",
    }  # fmt: skip
    topology = next(argument.value for argument in checked.arguments if argument.name == "topology")
    assert topology == Topology("lazy", (Topology("shuffled", (Topology("chain"),)),))


def test_the_file_comes_before_the_library() -> None:
    text = "algorithm diloco(rate = 1) { step weight *= rate } relax with diloco"
    checked = use(text)
    assert texts(checked) == {"rate": "1"} and checked.definition.span.source.name == "t.relax"
    assert use("relax with diloco { period = 7 }").definition.span.source.name == "specs/diloco.relax"


def test_a_codec_of_the_file_comes_before_the_library() -> None:
    text = "codec minmax(bits = 8) { send v: uint(bits) = x  receive = v } relax gradients { compress = "
    assert texts(use(text + "minmax }"))["compress"] == "minmax(bits = 8)"
    assert texts(use(text + "8bit }"))["compress"].startswith("minmax(bits = 8, block = 512")


def test_specs_of_the_library_use_codecs_of_the_library() -> None:
    """specs/dcd_psgd.relax uses the qsgd of the library, even if the user's file defines another qsgd."""
    text = "codec qsgd() { send v: f32 = x  receive = v } relax with dcd_psgd"
    assert texts(use(text))["compress"].startswith("qsgd(bits = 8")


def test_unused_definitions_are_checked_with_their_defaults() -> None:
    checked = spec(CHOCO + "codec c(n = 3) { send v: uint(n) = x  receive = v } relax gradients")
    assert [u.definition.name for u in checked.unused] == ["mine"]
    assert [str(u) for u in checked.codec_uses] == ["c(n = 3)"]
    assert [a.name for a in checked.algorithms] == ["mine"] and [c.name for c in checked.codecs] == ["c"]


def test_an_error_in_a_body_with_several_uses_is_reported_once() -> None:
    text = "algorithm a(p) { step after p / 2 { weight *= 2 } } "
    with pytest.raises(SpecError) as caught:
        spec(text + "".join(f'relax with a for "{n}" {{ p = 1 }} ' for n in "abc") + "relax gradients")
    assert [d.code for d in caught.value.diagnostics] == ["RX0203"]


# --- kinds of parameters


@pytest.mark.parametrize(
    ("body", "kind"),
    [
        ("weight += p", "number"),
        ("every p { step }", "period"),
        ("every p + 1 { step }", "number"),
        ("every geometric(p) { step }", "number"),
        ("every p { weight += p }", "period"),
        ("after p { step }", "delay"),
        ("weight += delay(grad, p)", "delay"),
        ("every p { after p { step } }", "delay"),
        ("phase a for p { step }", "length"),
        ("weight = mix(weight, p)", "topology"),
        ("weight = mix(weight, lazy(p))", "topology"),
        ("weight *= self_weight(p)", "topology"),
        ("grad = mean(grad, compress = p)", "codec"),
        ("grad = mean(grad, compress = qsgd(p))", "number"),
        ("grad = mean(grad, compress = topk(1%, p))", "codec"),
        ("grad = mean(grad, compress = topk(values = p))", "codec"),
        ("grad = mean(grad, compress = topk(p, signs))", "number"),
        ("grad = mean(grad, feedback = p)", "feedback"),
        ("grad = mean(grad, route = p)", "route"),
        ("let q = encode(grad, p)", "codec"),
    ],
)
def test_kinds_of_parameters(body: str, kind: str) -> None:
    (definition,) = parse(Source("t.relax", f"algorithm a(p) {{ {body} }}")).items
    assert isinstance(definition, tree.Algorithm)
    assert parameter_kinds(definition, {}) == {"p": kind}
