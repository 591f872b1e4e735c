"""Formatting keeps the meaning and all comments, and formatting again changes nothing, for random trees and texts."""

import pytest
from cases import examples
from hypothesis import given, settings
from hypothesis import strategies as st

from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Source, Span
from relaxc.compiler.syntax.formatter import format
from relaxc.compiler.syntax.parser import parse

NOWHERE = Span(Source("", ""), 0, 0)
KEYWORDS = {
    "param",
    "cluster",
    "relax",
    "with",
    "for",
    "algorithm",
    "codec",
    "state",
    "let",
    "step",
    "every",
    "after",
    "phase",
    "per",
    "send",
    "receive",
    "near",
    "guard",
    "and",
    "or",
    "not",
}

names = st.from_regex(r"[a-z_][a-z0-9_]{0,5}", fullmatch=True).filter(lambda n: n not in KEYWORDS)
keys = names | st.sampled_from(["every", "phase", "step"])


def number(value: float) -> tree.Number:
    return tree.Number(NOWHERE, value, repr(value))


numbers = st.floats(0, 1e300, allow_nan=False).map(number)
quantities = st.builds(
    tree.Quantity,
    st.just(NOWHERE),
    st.floats(0, 1e30),
    st.sampled_from(["bit", "%", "step", "ns", "us", "ms", "s", "KiB", "MB", "Gbps"]),
)
strings = st.text(
    st.characters(min_codepoint=32, max_codepoint=0x2FF, exclude_characters='"', exclude_categories=["C"]), max_size=8
)
leaves = (
    numbers
    | quantities
    | st.builds(tree.String, st.just(NOWHERE), strings)
    | st.builds(tree.Name, st.just(NOWHERE), names)
    | st.builds(tree.Attribute, st.just(NOWHERE), names, names)
)
OPERATORS = ["+", "-", "*", "/", "@", "^", "and", "or", "<", "<=", ">", ">=", "==", "!="]


def inner(e: st.SearchStrategy[tree.Expression]) -> st.SearchStrategy[tree.Expression]:
    keywords = st.lists(st.builds(tree.Keyword, st.just(NOWHERE), keys, e), max_size=2).map(tuple)
    return (
        st.builds(tree.Binary, st.just(NOWHERE), st.sampled_from(OPERATORS), e, e)
        | st.builds(tree.Unary, st.just(NOWHERE), st.sampled_from(["-", "not"]), e)
        | st.builds(tree.Call, st.just(NOWHERE), names, st.lists(e, max_size=2).map(tuple), keywords)
    )


expressions = st.recursive(leaves, inner, max_leaves=8)
clauses = st.lists(st.builds(tree.Clause, st.just(NOWHERE), keys, st.just(NOWHERE), expressions), max_size=3).map(tuple)
parameters = st.lists(
    st.builds(tree.FormalParameter, st.just(NOWHERE), names, st.none() | expressions), max_size=3
).map(tuple)
simple = (
    st.builds(tree.State, st.just(NOWHERE), names, st.none() | expressions)
    | st.builds(tree.Let, st.just(NOWHERE), names, expressions)
    | st.builds(tree.Assign, st.just(NOWHERE), names, st.sampled_from(["=", "+=", "-=", "*=", "/="]), expressions)
    | st.builds(tree.Step, st.just(NOWHERE))
)


def blocks(s: st.SearchStrategy[tree.Statement]) -> st.SearchStrategy[tree.Statement]:
    body = st.lists(s, max_size=3).map(tuple)
    return (
        st.builds(tree.Every, st.just(NOWHERE), expressions, body)
        | st.builds(tree.After, st.just(NOWHERE), expressions, body)
        | st.builds(tree.PhaseBlock, st.just(NOWHERE), names, st.none() | expressions, body)
    )


statements = st.recursive(simple, blocks, max_leaves=4)
wires = st.builds(tree.Wire, st.just(NOWHERE), names, st.lists(expressions, max_size=4).map(tuple))
codec_statements = (
    st.builds(tree.Per, st.just(NOWHERE), names, st.none() | expressions)
    | st.builds(tree.Let, st.just(NOWHERE), names, expressions)
    | st.builds(tree.SendField, st.just(NOWHERE), names, wires, expressions)
    | st.builds(tree.ReceiveValue, st.just(NOWHERE), st.none() | names, expressions)
)


@st.composite
def relaxations(draw: st.DrawFn) -> tree.Relax:
    name, ours = draw(names), draw(st.booleans())
    selector, given_ = draw(st.none() | expressions), draw(st.none() | clauses)
    return tree.Relax(NOWHERE, name if ours else None, None if ours else name, NOWHERE, selector, given_)


items = (
    st.builds(tree.Param, st.just(NOWHERE), names, expressions)
    | st.builds(tree.Cluster, st.just(NOWHERE), clauses)
    | relaxations()
    | st.builds(tree.Algorithm, st.just(NOWHERE), names, parameters, st.lists(statements, max_size=3).map(tuple))
    | st.builds(tree.Codec, st.just(NOWHERE), names, parameters, st.lists(codec_statements, max_size=3).map(tuple))
)
files = st.lists(items, max_size=3).map(lambda made: tree.File(Source("", ""), tuple(made), ()))

TOKENS = [
    "relax",
    "gradients",
    "for",
    '"a"',
    "or",
    "ndim",
    "<",
    "2",
    "{",
    "compress",
    "=",
    "minmax",
    "(",
    "4",
    ",",
    "block",
    "=",
    "-",
    "2",
    "^",
    "2",
    ")",
    ",",
    "delay",
    "=",
    "1",
    "}",
]
ALGORITHM = [
    "algorithm",
    "a",
    "(",
    "b",
    "=",
    "1",
    ",",
    "c",
    ")",
    "{",
    "state",
    "s",
    "step",
    "every",
    "2",
    "{",
    "s",
    "+=",
    "(",
    "a",
    "+",
    "b",
    ")",
    "after",
    "3",
    "{",
    "let",
    "d",
    "=",
    "s",
    "}",
    "}",
    "phase",
    "p",
    "for",
    "4",
    "{",
    "}",
    "}",
]
CODEC = [
    "codec",
    "c",
    "(",
    "n",
    "=",
    "2",
    ")",
    "{",
    "per",
    "block",
    "(",
    "n",
    ")",
    "send",
    "f",
    ":",
    "uint",
    "(",
    "8",
    ")",
    "=",
    "min",
    "(",
    "x",
    ")",
    "receive",
    "=",
    "f",
    "}",
]
gaps = st.sampled_from(
    [" ", "\n", "\n\n", "\t", "\n\n\n ", " # note\n", "\n# alone\n", "\n\n  # apart\n\n", "\r\n", " #\n"]
)


@pytest.mark.slow
@settings(max_examples=examples(80), derandomize=True)
@given(files)
def test_formatting_keeps_trees(file: tree.File) -> None:
    text = format(file)
    again = parse(Source("", text))
    assert again == file
    assert format(again) == text


@settings(max_examples=examples(60), derandomize=True)
@given(st.data())
def test_comments_and_layout(data: st.DataObject) -> None:
    words = [*TOKENS, *ALGORITHM, *CODEC]
    text = "".join(word + data.draw(gaps) for word in words)
    file = parse(Source("", text))
    canonical = format(file)
    again = parse(Source("", canonical))
    assert again == file
    assert sorted(c.text for c in again.comments) == sorted(c.text for c in file.comments)
    assert format(again) == canonical
