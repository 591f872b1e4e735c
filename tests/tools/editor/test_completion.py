"""Completion offers the words that can stand at the cursor, which the texts mark by `|`."""

import pytest

from relaxc.compiler.check.clauses import BUILTIN_STATEMENTS
from relaxc.compiler.spec import builtins, library, params
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.tools.editor.analysis import diagnose
from relaxc.tools.editor.completion import suggest

ALL_CLAUSES = {key for builtin in BUILTIN_STATEMENTS.values() for key in builtin.names}
OWN = "algorithm mine(graph = ring, n = 2) { every n { weight = mix(weight, graph) } step }\n"


def words(text: str) -> set[str]:
    return {word for word, _, _ in suggest(Source("my.relax", text.replace("|", "")), text.index("|"))}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("|", {"relax", "param", "cluster", "algorithm", "codec", *ALL_CLAUSES}),
        ("compress=8bit, topology=ring, |", ALL_CLAUSES - {"compress", "topology"}),
        ("compress=8bit, topology=r|", {*builtins.TOPOLOGIES}),
        ("param late = 2\ndelay = |", {"async", "late"}),
        ("relax gr|", {"with", *builtins.QUANTITIES}),
        ("relax gradients { compress = 4bit, |", {"feedback", "delay", "compensate", "route", "equilibrate"}),
        ("relax gradients { equilibrate = | }", {"none"}),
        ("relax weights {\n  every = 2\n  |\n}", {"topology", "delay", "compress", "gamma"}),
        ("relax gradients { route = | }", {*builtins.ROUTE_NAMES}),
        ("relax gradients { compensate = | }", {"auto", "none"}),
        ("relax weights { topology = lazy(|", {*builtins.TOPOLOGIES}),
        ("relax gradients { compress = minmax(4, |", {"bits", "block", "rounding"}),
        ("relax gradients { compress = minmax(rounding = |", {*builtins.ROUNDINGS}),
        ("relax with diloco { |", {"period", "rate", "momentum", "compress"}),
        ("relax with mine { |\n" + OWN, {"graph", "n"}),
        (OWN + "relax with mine { graph = |", {*builtins.TOPOLOGIES}),
        ("param late = 2\nrelax weights { delay = |", {"async", "late"}),
        ("cluster { |", {*params.KEYS}),
        ("codec c { per |", {*builtins.BLOCK_UNITS}),
        ("algorithm a { let |", set()),
        ("algorithm a { grad = p @ right.|", {"T"}),
        ("relax gradients  # rel|", set()),
        ('relax gradients for "a|"', set()),
        ("relax gradients { } } |", set()),
    ],
)
def test_all_words_of_a_place(text: str, expected: set[str]) -> None:
    assert words(text) == expected


@pytest.mark.parametrize(
    ("text", "offered", "left_out"),
    [
        ("relax gradients { compress = 4b|", {"4bit", "lowrank", "none", *library.codecs()}, {"ring", "mean"}),
        (OWN + "relax with |", {"mine", "diloco"}, {"four_bits"}),
        ('relax gradients for "#" or |', {"ndim", "not"}, {"mean"}),
        ("algorithm a(p = 1) { state s = 0 |", {"step", "every", "weight", "s", "p"}, {"send", "x"}),
        ("algorithm a { grad = |", {"mean", "mix", "grad"}, {"dither", "step"}),
        ("algorithm a { grad = mean(grad, compress = |", {"4bit"}, {"mean"}),
        ("algorithm a { grad = optimizer.|", {"exp_avg"}, {"mean"}),
        ("algorithm a { state q = random(|", {"rows", "columns"}, {"x"}),
        ("algorithm a { let p = 1  grad = p @ |", {"p", "dot", *builtins.MATRIX_FUNCTIONS}, {"step"}),
        ("codec c { send v: f32 = |", {"x"}, {"rows", "dot", *builtins.MATRIX_FUNCTIONS}),
        ("relax gradients for |", {"rows", "columns", "transposed"}, {"random"}),
        ("codec c { |", {"send", "receive", "per"}, {"step"}),
        ("codec c { send v: f32 = x receive = |", {"v", "dither"}, {"mix", "weight"}),
    ],
)
def test_some_words_of_a_place(text: str, offered: set[str], left_out: set[str]) -> None:
    assert offered <= words(text) and not left_out & words(text)


@pytest.mark.slow
def test_each_beginning_of_a_spec_has_diagnostics_and_completions() -> None:
    """The texts are the states of a file while somebody types it."""
    text = (
        'param w = 4bit\nrelax gradients for "é" or ndim < 2 { compress = minmax(w, block = 1e2) }\n'
        "codec c(b = 1) { send v: uint(b) = x receive near y = (v) }\n"
        "algorithm a(g = lazy(ring)) { after 1 { weight -= optimizer.lr } }\nrelax with a { g = ring } every=2; b=f(1)"
    )
    for end in range(len(text) + 1):
        source = Source("my.relax", text[:end])
        suggest(source, end)
        suggest(Source("my.relax", text), end)
        assert all(diagnostic.labels[0].span.source is source for diagnostic in diagnose(source))
