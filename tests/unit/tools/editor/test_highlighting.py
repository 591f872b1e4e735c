"""The rules of highlighting follow the grammar and the compiler's tables, for Pygments and for TextMate."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from pygments.lexers import get_lexer_by_name, get_lexer_for_filename
from pygments.token import Comment, Keyword, Name, Number, Operator, String

from relaxc import resources
from relaxc.compiler.spec import builtins, library
from relaxc.tools.editor.highlighting import Highlight, highlights, textmate_grammar
from relaxc.tools.editor.pygments_lexer import RelaxLexer

TEXTMATE = Path(__file__).resolve().parents[4] / "editors" / "vscode" / "relax.tmLanguage.json"


def classes(text: str) -> dict[str, Highlight]:
    return {text[start:end]: highlight for highlight, start, end in highlights(text)}


def test_each_keyword_of_the_grammar_is_highlighted() -> None:
    rules = re.sub(r"//.*", "", (resources.folder("grammar") / "relax.lark").read_text())
    keywords = set(re.findall(r'"([a-z]+)"', rules))
    assert len(keywords) > 20
    assert classes(" ".join(keywords)) == dict.fromkeys(keywords, Highlight.KEYWORD)


def test_codecs_topologies_and_routes_are_constants() -> None:
    words = {*library.codecs(), *builtins.TOPOLOGIES, *builtins.ROUTE_NAMES}
    assert classes(" ".join(words)) == dict.fromkeys(words, Highlight.CONSTANT)


def test_a_keyword_as_a_key_or_within_a_name_is_no_keyword() -> None:
    assert classes("every = step2") == {"every": Highlight.SETTING, "=": Highlight.OPERATOR}
    assert classes("every t == 2")["every"] == Highlight.KEYWORD


def test_the_textmate_grammar_is_current(update_golden: bool) -> None:
    if update_golden:
        TEXTMATE.write_text(textmate_grammar())
    assert TEXTMATE.read_text() == textmate_grammar(), "run `pytest tests/unit/tools/editor --update-golden`"


def test_pygments_finds_the_lexer() -> None:
    """The entry point is in the metadata of the installed package: `make set-up` writes it."""
    assert type(get_lexer_by_name("relax")) is type(get_lexer_for_filename("my.relax")) is RelaxLexer


def test_the_lexer_keeps_all_text() -> None:
    text = 'relax gradients for "a#" { compress = topk(1%) } $ 7x "open  # note\n'
    tokens = list(RelaxLexer().get_tokens(text))
    assert "".join(token for _, token in tokens) == text
    assert {
        (Keyword, "relax"), (String.Double, '"a#"'), (Name.Attribute, "compress"), (Operator, "="),
        (Name.Function, "topk"), (Number, "1%"), (Comment.Single, "# note"),
    } <= set(tokens)  # fmt: skip


def test_loading_the_lexer_does_not_load_the_compiler() -> None:
    """Each program that searches the lexers of Pygments imports this module."""
    program = "import sys, relaxc.tools.editor.pygments_lexer; sys.exit('relaxc.compiler' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
