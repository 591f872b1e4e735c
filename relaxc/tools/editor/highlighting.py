"""The rules that highlight a spec, made from the grammar and the compiler's tables of names.

The semantic tokens of the language server, the Pygments lexer and the TextMate grammar all use these rules. The rules
need no parser, so they also work on unfinished text.
"""

import re
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import cache

from relaxc.compiler.check.clauses import BUILTIN_STATEMENTS
from relaxc.compiler.check.codec_bodies import INTEGER_TYPES, NUMBER_TYPES
from relaxc.compiler.spec import builtins, library, params
from relaxc.compiler.syntax.parser import grammar_vocabulary


class Highlight(StrEnum):
    """The classes of tokens. The values are the names that the Language Server Protocol has for them."""

    COMMENT = "comment"
    STRING = "string"
    NUMBER = "number"
    SETTING = "property"
    KEYWORD = "keyword"
    FUNCTION = "function"
    BUILT_IN_VARIABLE = "variable"
    CONSTANT = "enumMember"
    OPERATOR = "operator"


PUNCTUATION = "{}(),;:."


@cache
def rules() -> tuple[tuple[Highlight | None, str], ...]:
    """Return each class with its regular expression, in the order in which they are tried.

    The class None stands for the user's own names, which are not highlighted. The expressions mean the same in Python
    and in Oniguruma, the engine of TextMate grammars.
    """
    vocabulary = grammar_vocabulary()
    patterns = vocabulary.patterns
    name = vocabulary.patterns["NAME"]
    keywords = [text for text in vocabulary.literals if text.isidentifier()]
    operators = [text for text in vocabulary.literals if text not in keywords and text not in PUNCTUATION]
    return (
        (Highlight.COMMENT, patterns["COMMENT"]),
        (Highlight.STRING, patterns["STRING"]),
        (Highlight.NUMBER, f"{patterns['QUANTITY']}|{patterns['NUMBER']}"),
        (Highlight.SETTING, rf"{_any_word(_settings())}(?=[ \t]*=(?!=))"),
        (Highlight.KEYWORD, _any_word(keywords)),
        (Highlight.FUNCTION, rf"{name}(?=\()"),
        (Highlight.BUILT_IN_VARIABLE, _any_word(_variables())),
        (Highlight.CONSTANT, _any_word(_constants())),
        (Highlight.OPERATOR, r"\.T\b"),
        (None, name),
        (Highlight.OPERATOR, "|".join(map(re.escape, sorted(operators, key=lambda text: (-len(text), text))))),
    )


def highlights(text: str) -> Iterator[tuple[Highlight, int, int]]:
    """Yield the class, the start and the end of each highlighted token of `text`. No token spans several lines."""
    for match in _any_rule().finditer(text):
        highlight, _ = rules()[int(str(match.lastgroup).removeprefix("rule"))]
        if highlight is not None:
            yield highlight, match.start(), match.end()


@cache
def _any_rule() -> re.Pattern[str]:
    return re.compile("|".join(f"(?P<rule{number}>{pattern})" for number, (_, pattern) in enumerate(rules())))


def _any_word(words: Iterable[str]) -> str:
    return rf"\b(?:{'|'.join(sorted(set(words)))})\b"


def _settings() -> set[str]:
    of_statements = (key for builtin in BUILTIN_STATEMENTS.values() for key in builtin.parameters)
    of_functions = (keyword for function in builtins.FUNCTIONS.values() for keyword in function.keywords)
    return {*of_statements, *of_functions, *params.KEYS}


def _variables() -> set[str]:
    return {*builtins.SCOPE, *builtins.FIELDS, *builtins.ROLES}


def _constants() -> set[str]:
    """Codecs, topologies, routes, types and the other words that stand for a choice."""
    reserved = builtins.BUILT_IN - builtins.FUNCTIONS.keys() - _variables()
    return {*reserved, *builtins.QUANTITIES, *builtins.BLOCK_UNITS, *library.codecs(), *NUMBER_TYPES, *INTEGER_TYPES}
