"""Bare clauses stand for a statement, and a clause in the wrong statement gets an offer of a right statement."""

import re

import pytest
from cases import one_in

from relaxc.compiler import pipeline
from relaxc.compiler.check.clauses import BUILTIN_STATEMENTS
from relaxc.compiler.spec.spec import Spec
from relaxc.compiler.syntax.diagnostics import Diagnostic, Source, SpecError, render_text
from relaxc.compiler.syntax.formatter import format
from relaxc.compiler.syntax.parser import parse

RING = "relax weights { compress = 8bit, topology = ring, delay = 2 }"
COMPLETE_RING = "relax weights { compress = 8bit, topology = ring, delay = 2, every = 3 }"
CLAUSES = (
    "compress = 4bit", "compress = modulo(8bit)", "compress = lowrank(2)", "feedback = worker", "delay = 2",
    "delay = async", "compensate = none", "route = gather", "route = torus", "topology = ring", "topology = all",
    "every = 4", "gamma = 0.3", "rate = 0.5", "momentum = 0.5", "ramp = 5", "warmup = 10", "b1 = 0.8", "b2 = 0.9",
    "eps = 1e-6", "period = 4", "late = 1", "workers = 4", "equilibrate = 32",
)  # fmt: skip


def compiled(text: str) -> Spec:
    return pipeline.to_accepted(pipeline.to_spec(pipeline.read_spec(text), {})).spec


def errors(text: str) -> list[Diagnostic]:
    try:
        compiled(text)
    except SpecError as error:
        return [each for each in error.diagnostics if each.severity == "error"]
    return []


def offers(text: str) -> list[str]:
    """Return the statements that the errors of a spec offer, after checking that each error offers one."""
    found = [re.findall(r"`((?:relax|cluster) [^`]*)`", str(error.help)) for error in errors(text)]
    assert all(found), text
    return list(dict.fromkeys(line for lines in found for line in lines))


@pytest.mark.parametrize(
    ("text", "statement"),
    [
        ("compress=8bit, topology=ring, delay=2", COMPLETE_RING),
        ("compress=8bit,topology=ring,delay=2", COMPLETE_RING),
        ("# gossip\ncompress = 8bit  # a quarter of the bytes\ntopology = ring;\n\ndelay = 2,\n", COMPLETE_RING),
        ("cluster { workers = 4 }\ncompress=8bit topology=ring delay=2", COMPLETE_RING),
        ("param width = 8bit\ncompress = width", "relax gradients { compress = width }"),
        ("compress = width\nparam width = 8bit", "relax gradients { compress = width }"),
        ("compress=8bit", "relax gradients { compress = 8bit }"),
        ("delay=1", "relax gradients { delay = 1 }"),
        ("every=8", "relax updates { every = 8 }"),
        ("delay=async", "relax updates { delay = async, every = 16 }"),
        ("topology=ring", "relax weights { topology = ring }"),
        ("every=8, topology=ring", "relax weights { every = 8, topology = ring }"),
        ("compress=modulo(8bit)", "relax weights { compress = modulo(8bit) }"),
    ],
)
def test_bare_clauses_stand_for_a_statement(text: str, statement: str) -> None:
    (use,) = compiled(text).uses
    assert use.title == statement


@pytest.mark.parametrize(
    "form", ["{}", "compress=8bit, {}", "every=4, {}", "topology=ring, {}", "relax updates {{ {} }}"]
)
@pytest.mark.parametrize("clause", ["warmup=100", "b1=0.8", "b2=0.9", "eps=1e-6"])
def test_neither_bare_clauses_nor_an_offer_replace_the_optimizer(form: str, clause: str) -> None:
    (error,) = errors(form.format(clause))
    assert "replaces your optimizer" in render_text([error]) and "relax momentum" not in str(error.help)


@pytest.mark.parametrize("text", ["compress=8bit, warmup=100", "warm_up=100", "relax gradients { warmup = 100 }"])
def test_the_error_for_a_warm_up_shows_a_spec_that_starts_with_exact_steps(text: str) -> None:
    (error,) = errors(text)
    (spec,) = re.findall("`(algorithm [^`]*)`", render_text([error]))
    assert "phase exact for 100 { grad = mean(grad) }" in spec and compiled(spec)


def test_the_plan_of_bare_clauses_names_their_statement() -> None:
    (body,) = pipeline.manifest_of(pipeline.read_spec("delay=1"), {}, "plan").bodies
    assert body.statement == "relax gradients { delay = 1 }"


@pytest.mark.parametrize(
    ("text", "formatted"),
    [
        ("compress=8bit topology=ring;delay=2,  # late", "compress = 8bit, topology = ring, delay = 2  # late\n"),
        ("# top\ncompress=8bit, # small\n# next\ndelay=2", "# top\ncompress = 8bit  # small\n# next\ndelay = 2\n"),
        ("param n=2 delay=n", "param n = 2\ndelay = n\n"),
    ],
)
def test_the_formatter_keeps_clauses_bare(text: str, formatted: str) -> None:
    assert format(parse(Source("", text))) == formatted == format(parse(Source("", formatted)))


@pytest.mark.parametrize(
    ("text", "first_offer"),
    [
        ("relax gradients { compress=8bit, topology=ring, delay=2 }", RING),
        ("relax updates { compress=8bit, topology=ring, delay=2 }", RING),
        ("relax momentum { compress=8bit, topology=ring, delay=2 }", RING),
        ("relax gradients { compress=8bit, route=ring, delay=2 }", RING),
        ("relax gradients { compress=8bit, topolgy=ring, late=2 }", RING),
        ("relax with choco { compress=8bit, topology=ring, delay=2 }", RING),
        ("relax weights compress=8bit, topology=ring, delay=2", RING),
        ("relax compress=8bit, topology=ring, delay=2", RING),
        ("relax { compress=8bit, topology=ring, delay=2 }", RING),
        ("{ compress=8bit, topology=ring, delay=2 }", RING),
        ("relax gradients: compress=8bit, topology=ring, delay=2", RING),
        ("relax weights (compress=8bit, topology=ring, delay=2)", RING),
        ("relax gradients: compress=8bit", "relax gradients { compress = 8bit }"),
        ("relax every=4", "relax updates { every = 4 }"),
        ("relax gradients { compress=8bit }\ntopology=ring, delay=2", RING),
        ("relax gradients for ndim < 2\ncompress=8bit, topology=ring, delay=2", RING),
        ("compress=8bit, topology=ring, delay=2\nrelax gradients for ndim < 2", RING),
        ("relax gradients for ndim < 2 delay=1", "relax gradients for ndim < 2 { delay = 1 }"),
        ('relax gradients for "a.*" { every=4 }', 'relax updates for "a.*" { every = 4 }'),
        ("relax with diloco { every=4 }", "relax with diloco { period = 4 }"),
        ("workers=4, every=8", "cluster { workers = 4 } relax updates { every = 8 }"),
        ("cluster { workers=4, every=8 } relax updates", "cluster { workers = 4 } relax updates { every = 8 }"),
        ("relax gradients { compress=8bit, delay=async }", "relax updates { compress = 8bit, delay = async }"),
    ],
)
def test_the_first_offer_keeps_the_misplaced_clause(text: str, first_offer: str) -> None:
    lines = offers(text)
    assert lines[0] == first_offer
    assert all(map(compiled, lines))


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("relax with late_updates { delay=2 }", "RX0373"),
        ("param n = 2\nrelax with late_updates { delay=n }", "RX0373"),
        ("relax compress=9bit", "RX0201"),
    ],
)
def test_an_offer_names_the_error_that_it_still_has(text: str, code: str) -> None:
    (error,) = errors(text)
    assert f"` (this line has a further problem, {code}: " in str(error.help)


def test_an_offer_is_checked_with_the_params_of_the_file() -> None:
    (error,) = errors("param width = 8bit\nrelax { compress=width }")
    assert error.help == "write `relax gradients { compress = width }`"


def test_these_tests_have_each_clause() -> None:
    assert {clause.split()[0] for clause in CLAUSES} >= {
        key for builtin in BUILTIN_STATEMENTS.values() for key in builtin.names
    }


@pytest.mark.parametrize("target", one_in(4, BUILTIN_STATEMENTS))
def test_each_clause_compiles_in_a_statement_or_gets_offers_that_compile(target: str) -> None:
    for clause in CLAUSES:
        clauses = clause if clause.startswith("compress") else f"compress = 8bit, {clause}"
        assert all(map(compiled, offers(f"relax {target} {{ {clauses} }}"))), clause
