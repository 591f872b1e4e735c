"""The Pygments lexer for specs. An entry point in pyproject.toml registers it under the name `relax`."""

from collections.abc import Iterator
from typing import Any

from pygments.lexer import Lexer
from pygments.token import Comment, Keyword, Name, Number, Operator, String, Text

# Pygments imports all registered lexers when any program looks for one, so the compiler is imported late.
lazy from relaxc.tools.editor.highlighting import Highlight, highlights


class RelaxLexer(Lexer):
    """Highlights `.relax` files. Text with mistakes gives no error token, since documents show such examples."""

    name = "relaxc"
    aliases = ("relax",)
    filenames = ("*.relax",)

    def get_tokens_unprocessed(self, text: str) -> Iterator[tuple[int, Any, str]]:
        """Yield the offset, the type and the text of each token."""
        types = {
            Highlight.COMMENT: Comment.Single,
            Highlight.STRING: String.Double,
            Highlight.NUMBER: Number,
            Highlight.SETTING: Name.Attribute,
            Highlight.KEYWORD: Keyword,
            Highlight.FUNCTION: Name.Function,
            Highlight.BUILT_IN_VARIABLE: Name.Builtin,
            Highlight.CONSTANT: Name.Constant,
            Highlight.OPERATOR: Operator,
        }
        done = 0
        for highlight, start, end in highlights(text):
            if done < start:
                yield done, Text, text[done:start]
            yield start, types[highlight], text[start:end]
            done = end
        if done < len(text):
            yield done, Text, text[done:]
