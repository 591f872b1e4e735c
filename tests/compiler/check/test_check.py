"""Checked specs with all defaults. tests/compiler/diagnostics/ has specs with errors."""

import pytest

from relaxc.compiler.check.check import check
from relaxc.compiler.spec import library
from relaxc.compiler.spec.spec import CodecUse, Feedback, Spec, Use
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Source, SpecError
from relaxc.compiler.syntax.formatter import expression
from relaxc.compiler.syntax.parser import parse


def spec(text: str, **settings: str) -> Spec:
    return check(parse(Source("t.relax", text)), settings)


def arguments_of_gradients(clauses: str) -> dict[str, object]:
    """The arguments of `relax gradients` with these clauses."""
    (use,) = spec(f"relax gradients {{ {clauses} }}").uses
    return values(use)


def values(use: Use) -> dict[str, object]:
    return {argument.name: argument.value for argument in use.arguments}


def test_defaults() -> None:
    (use,) = spec("relax gradients").uses
    assert (use.selector, use.title, use.definition.name) == (None, "relax gradients", "gradients")
    assert values(use) == {"compress": None, "feedback": Feedback.AUTO, "late": 0, "route": "auto", "equilibrate": 0}


@pytest.mark.parametrize(
    ("written", "full"),
    [
        ("8bit", "minmax(bits = 8, block = 512, rounding = nearest)"),
        ("1bit", "onebit(block = 2048)"),
        ("fp16", "fp16"),
        ("bf16", "bf16"),
        ("exact", "exact"),
        ("minmax", "minmax(bits = 8, block = 512, rounding = nearest)"),
        ("minmax(4bit)", "minmax(bits = 4, block = 512, rounding = nearest)"),
        ("minmax(3)", "minmax(bits = 3, block = 512, rounding = nearest)"),
        ("minmax(2, 7, stochastic)", "minmax(bits = 2, block = 7, rounding = stochastic)"),
        ("absmax(rounding = stochastic, bits = 2)", "absmax(bits = 2, block = 512, rounding = stochastic)"),
        ("absmax(block = 2 ^ 20)", "absmax(bits = 8, block = 1048576, rounding = nearest)"),
        ("onebit(1)", "onebit(block = 1)"),
    ],
)
def test_codecs(written: str, full: str) -> None:
    assert str(arguments_of_gradients(f"compress = {written}")["compress"]) == full


@pytest.mark.parametrize(
    ("clauses", "codec", "feedback"),
    [
        ("compress = 2bit", "fitted(bits = 2, block = 4096)", Feedback.CAPPED),
        ("compress = 3bit, delay = 0", "fitted(bits = 3, block = 4096)", Feedback.CAPPED),
        ("compress = 4bit, feedback = auto", "fitted(bits = 4, block = 4096)", Feedback.CAPPED),
        ("compress = 4bit, feedback = worker", "fitted(bits = 4, block = 4096)", Feedback.WORKER),
        ("compress = 2bit, delay = 1", "two_means(block = 64)", Feedback.AUTO),
        ("compress = 3bit, delay = 1, compensate = none", "quadratic(bits = 3, block = 32)", Feedback.AUTO),
        ("compress = 4bit, delay = 2", "quadratic(bits = 4, block = 32)", Feedback.AUTO),
    ],
)
def test_without_a_delay_a_width_stands_for_fitted(clauses: str, codec: str, feedback: Feedback) -> None:
    arguments = arguments_of_gradients(clauses)
    assert (str(arguments["compress"]), arguments["feedback"]) == (codec, feedback)


def test_full_precision() -> None:
    assert arguments_of_gradients("compress = none")["compress"] is None


@pytest.mark.parametrize("word", list(Feedback))
def test_feedback(word: Feedback) -> None:
    """`auto` stays: lowering chooses the feedback by the codec."""
    assert arguments_of_gradients(f"compress = 8bit, feedback = {word}")["feedback"] is word


def test_delay_and_route() -> None:
    written = ("0", "2", "2steps", "1step", "2 ^ 3", "100")
    assert [arguments_of_gradients(f"delay = {d}")["late"] for d in written] == [0, 2, 2, 1, 8, 100]
    assert arguments_of_gradients("route = gather")["route"] == "gather"
    assert arguments_of_gradients("compress = none, route = all")["route"] == "all"


def test_params_in_selectors_and_clauses() -> None:
    text = """
        param width = 4bit
        param size = 2 ^ 8
        param norms = "*.norm.*"
        param way = gather
        param late = size / 128
        relax gradients for norms or numel < size * 4
        relax gradients { compress = minmax(width, block = size), delay = late, route = way }
    """
    checked = spec(text)
    first, second = checked.uses
    assert first.selector is not None and expression(first.selector) == '"*.norm.*" or numel < 1024'
    arguments = values(second)
    assert str(arguments["compress"]) == "minmax(bits = 4, block = 256, rounding = nearest)"
    assert (arguments["late"], arguments["route"]) == (2, "gather")
    assert checked.params == (("width", "4bit"), ("size", 256), ("norms", '"*.norm.*"'), ("way", "gather"), ("late", 2))
    assert checked.warnings == ()


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("local_steps=4", "did you mean `every`?"),
        ("staleness=2", "did you mean `delay`?"),
        ("relax with local_sgd { local_steps = 4 }", "did you mean `period`?"),
        ("topology=gossip", "For gossip, the topologies are ring"),
        ("topology=decentralized", "For gossip, the topologies are ring"),
        ("topology=AllReduce", "a mean over all workers needs no topology"),
        ("relax gradients { compress = 4bits }", "did you mean `4bit`?"),
        ("relax gradients { compress = 4_Bit }", "did you mean `4bit`?"),
        ("relax gradients { compress = bit4 }", "did you mean `4bit`?"),
        ("relax gradients { delay = 2stpes }", "did you mean `2steps`?"),
        ("param a = 2.5gbps", "did you mean `2.5Gbps`?"),
        ("param a = 10Gbit", "did you mean `10Gbps`?"),
        *((f"param a = 1{unit}", "units are bit, step") for unit in ("Tbps", "GBps", "Gb", "GbE", "mins", "secs")),
        ("param a = 1.2.3bit", "units are bit, step"),
        ("param a = 4 bits", "right after its number: 4bit"),
        ("param a = 10 Gbps", "right after its number: 10Gbps"),
    ],
)
def test_the_help_for_a_misspelt_unit(text: str, advice: str) -> None:
    with pytest.raises(SpecError) as caught:
        spec(text)
    assert advice in (caught.value.diagnostics[0].help or "")


def test_settings_change_params_and_those_that_depend_on_them() -> None:
    text = "param size = 64 param twice = size * 2 relax gradients { compress = onebit(twice) }"
    assert str(values(spec(text, size="2 ^ 5").uses[0])["compress"]) == "onebit(block = 64)"


@pytest.mark.parametrize(
    ("settings", "code", "place"),
    [
        ({"wdth": "4bit"}, "RX0109", "wdth"),
        ({"width": "5bit"}, "RX0201", "width"),
        ({"width": "("}, "RX0004", "("),
        ({"width": ""}, "RX0002", ""),
        ({"width": "4bit 4bit"}, "RX0002", "4bit"),
        ({"width": "1 / 0"}, "RX0208", "1 / 0"),
    ],
)
def test_invalid_settings(settings: dict[str, str], code: str, place: str) -> None:
    with pytest.raises(SpecError) as caught:
        spec("param width = 4bit relax gradients { compress = width }", **settings)
    (diagnostic,) = caught.value.diagnostics
    assert (diagnostic.code, diagnostic.labels[0].span.text) == (code, place)


@pytest.mark.parametrize(
    ("written", "normal"),
    [
        ('"a.*"', '"a.*"'),
        ('name == "a"', '"a"'),
        ('"a" != name', 'not "a"'),
        ("2 > ndim", "ndim < 2"),
        ("2 < ndim", "ndim > 2"),
        ("4096 >= numel", "numel <= 4096"),
        ("1024 <= numel and not ndim == 1", "numel >= 1024 and not ndim == 1"),
        ("bf16 == dtype", "dtype == bf16"),
    ],
)
def test_selectors_are_normalized(written: str, normal: str) -> None:
    selector = spec(f"relax gradients for {written} relax gradients").uses[0].selector
    assert selector is not None and expression(selector) == normal


@pytest.mark.parametrize("name", library.specs())
def test_specs_of_the_library_have_no_warnings_but_their_cautions(name: str) -> None:
    file = library.spec(name)
    assert file is not None
    assert {warning.code for warning in check(file).warnings} <= {"RX0334"}


@pytest.mark.parametrize("name", library.codecs())
def test_codecs_of_the_library_are_named_after_their_files(name: str) -> None:
    codec = library.codec(name)
    assert isinstance(codec, tree.Codec) and codec.name == name
    use = values(spec(f"compress = {name}").uses[0])["compress"]
    assert isinstance(use, CodecUse) and use.definition is codec


def test_unknown_names_in_the_library() -> None:
    assert library.spec("nowhere") is None and library.codec("../minmax") is None
    assert {"minmax", "absmax", "onebit", "fp16", "bf16", "exact"} <= set(library.codecs())


@pytest.mark.slow
def test_two_thousand_statements() -> None:
    text = "".join(f'relax gradients for "layer{i}.*" {{ delay = 1 }}\n' for i in range(2000))
    assert len(spec(text + "relax gradients").uses) == 2001


def test_a_cluster() -> None:
    full = "cluster { workers = 2 * n; connections = n }"
    checked, plain = spec(f"param n = 4 {full} relax gradients"), spec("relax gradients")
    assert (checked.workers, checked.connections, plain.workers, plain.connections) == (8, 4, None, 1)
    assert not spec(f"param n = 4 {full} relax gradients").warnings
