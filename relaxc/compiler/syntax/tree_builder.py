"""Converts lark's parse tree to the syntax tree."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from relaxc.compiler.syntax import tree as syntax
from relaxc.compiler.syntax.lexer import Token, split_quantity
from relaxc.compiler.syntax.source import Source, Span


class Concrete(Protocol):
    """A node of the parse tree: the name of its grammar rule, and its child nodes and tokens in text order."""

    data: str
    children: list[Any]


MAX_DEPTH = 1000
"""The largest depth of a syntax tree. A chain `a + b + c` is as deep as it is long."""
USUAL_DEPTH = 200
"""Later stages walk the tree recursively, with up to four calls for each level. Up to this depth, the 1000 nested calls
that Python allows are enough. A deeper tree needs RECURSION_LIMIT."""
RECURSION_LIMIT = 10 * MAX_DEPTH

T = TypeVar("T", bound=syntax.Node)


def depth(tree: Concrete) -> int:
    """The number of levels of a parse tree, counted without recursion."""
    level, nodes = 0, [tree]
    while nodes:
        level += 1
        nodes = [child for node in nodes for child in node.children if not isinstance(child, Token)]
    return level


class TreeBuilder:
    """Builds the syntax nodes of one source. The method for a parse tree node has the name of its grammar rule."""

    def __init__(self, source: Source) -> None:
        self.source = source

    def build(self, node: Concrete) -> Any:
        method: Callable[[Concrete], Any] = getattr(self, node.data)
        return method(node)

    # --- parts of a node

    def span(self, node: Concrete) -> Span:
        return Span(self.source, first_token(node).start, last_token(node).end)

    def token_span(self, token: Token) -> Span:
        return Span(self.source, token.start, token.end)

    def built_children(self, node: Concrete) -> tuple[Any, ...]:
        return tuple(self.build(child) for child in node.children if not isinstance(child, Token))

    def last_child(self, node: Concrete) -> Any:
        """The syntax node of the last child that is no token, or None."""
        children = self.built_children(node)
        return children[-1] if children else None

    # --- expressions

    def number(self, node: Concrete) -> syntax.Number:
        text = node.children[0].text
        return syntax.Number(self.span(node), float(text), text)

    def measure(self, node: Concrete) -> syntax.Quantity:
        value, unit = split_quantity(node.children[0].text)
        return syntax.Quantity(self.span(node), value, unit)

    def string(self, node: Concrete) -> syntax.String:
        return syntax.String(self.span(node), node.children[0].text[1:-1])

    def name(self, node: Concrete) -> syntax.Name:
        return syntax.Name(self.span(node), node.children[0].text)

    def member(self, node: Concrete) -> syntax.Attribute:
        base, _, name = node.children
        return syntax.Attribute(self.span(node), base.text, name.text)

    def parenthesis(self, node: Concrete) -> syntax.Expression:
        """The expression inside. The formatter adds parentheses where they are needed."""
        inner: syntax.Expression = self.build(node.children[1])
        return inner

    def call(self, node: Concrete) -> syntax.Call:
        arguments = self.built_children(node)
        positional = tuple(a for a in arguments if not isinstance(a, syntax.Keyword))
        keywords = tuple(a for a in arguments if isinstance(a, syntax.Keyword))
        return syntax.Call(self.span(node), node.children[0].text, positional, keywords)

    def keyword(self, node: Concrete) -> syntax.Keyword:
        key, _, value = node.children
        return syntax.Keyword(self.span(node), key.children[0].text, self.build(value))

    def unary(self, node: Concrete) -> syntax.Unary:
        operator, operand = node.children
        return syntax.Unary(self.span(node), operator.text, self.build(operand))

    def binary(self, node: Concrete) -> syntax.Binary:
        left, operator, right = node.children
        return syntax.Binary(self.span(node), operator.text, self.build(left), self.build(right))

    # --- statements of an algorithm

    def block(self, node: Concrete) -> tuple[syntax.Statement, ...]:
        return self.built_children(node)

    def state(self, node: Concrete) -> syntax.State:
        return syntax.State(self.span(node), node.children[1].text, self.last_child(node))

    def let(self, node: Concrete) -> syntax.Let:
        return syntax.Let(self.span(node), node.children[1].text, self.last_child(node))

    def assign(self, node: Concrete) -> syntax.Assign:
        name, operator, value = node.children
        return syntax.Assign(self.span(node), name.text, operator.text, self.build(value))

    def step(self, node: Concrete) -> syntax.Step:
        return syntax.Step(self.span(node))

    def every(self, node: Concrete) -> syntax.Every:
        return syntax.Every(self.span(node), *self.built_children(node))

    def after(self, node: Concrete) -> syntax.After:
        return syntax.After(self.span(node), *self.built_children(node))

    def phase(self, node: Concrete) -> syntax.PhaseBlock:
        *length, body = self.built_children(node)
        return syntax.PhaseBlock(self.span(node), node.children[1].text, length[0] if length else None, body)

    # --- statements of a codec

    def per(self, node: Concrete) -> syntax.Per:
        return syntax.Per(self.span(node), node.children[1].text, self.last_child(node))

    def wire(self, node: Concrete) -> syntax.Wire:
        return syntax.Wire(self.span(node), node.children[0].text, *(self.built_children(node) or [None]))

    def send(self, node: Concrete) -> syntax.SendField:
        wire, value = self.built_children(node)
        return syntax.SendField(self.span(node), node.children[1].text, wire, value)

    def receive(self, node: Concrete) -> syntax.ReceiveValue:
        near = node.children[2].text if node.children[1].text == "near" else None
        return syntax.ReceiveValue(self.span(node), near, self.last_child(node))

    def guard(self, node: Concrete) -> syntax.Guard:
        return syntax.Guard(self.span(node), self.last_child(node))

    # --- items

    def parameter(self, node: Concrete) -> syntax.FormalParameter:
        return syntax.FormalParameter(self.span(node), node.children[0].text, self.last_child(node))

    def parameters(self, node: Concrete) -> tuple[syntax.FormalParameter, ...]:
        return self.built_children(node)

    def param(self, node: Concrete) -> syntax.Param:
        return syntax.Param(self.span(node), node.children[1].text, self.last_child(node))

    def clause(self, node: Concrete) -> syntax.Clause:
        key, _, value = node.children
        return syntax.Clause(self.span(node), key.children[0].text, self.span(key), self.build(value))

    def clauses(self, node: Concrete) -> tuple[syntax.Clause, ...]:
        return self.built_children(node)

    def cluster(self, node: Concrete) -> syntax.Cluster:
        return syntax.Cluster(self.span(node), self.last_child(node))

    def selector(self, node: Concrete) -> syntax.Expression:
        test: syntax.Expression = self.last_child(node)
        return test

    def relax(self, node: Concrete) -> syntax.Relax:
        parts = {child.data: child for child in node.children[1:]}
        target = parts.get("quantity") or parts["with_algorithm"]
        name = target.children[-1]
        return syntax.Relax(
            self.span(node),
            quantity=name.text if "quantity" in parts else None,
            algorithm=name.text if "with_algorithm" in parts else None,
            target_span=self.token_span(name),
            selector=self.build(parts["selector"]) if "selector" in parts else None,
            clauses=self.build(parts["clauses"]) if "clauses" in parts else None,
        )

    def algorithm(self, node: Concrete) -> syntax.Algorithm:
        *parameters, body = self.built_children(node)
        return syntax.Algorithm(self.span(node), node.children[1].text, parameters[0] if parameters else (), body)

    def codec(self, node: Concrete) -> syntax.Codec:
        children = [child for child in node.children if not isinstance(child, Token)]
        parameters = self.build(children[0]) if children and children[0].data == "parameters" else ()
        body = tuple(self.build(child) for child in children if child.data != "parameters")
        return syntax.Codec(self.span(node), node.children[1].text, parameters, body)


def first_token(node: Concrete | Token) -> Token:
    while not isinstance(node, Token):
        node = node.children[0]
    return node


def last_token(node: Concrete | Token) -> Token:
    while not isinstance(node, Token):
        node = node.children[-1]
    return node
