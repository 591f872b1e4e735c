"""The language server. It translates between the Language Server Protocol and the other modules of this folder."""

import asyncio
import re
from bisect import bisect_right

from lsprotocol import types
from lsprotocol.types import Position, Range
from pygls.lsp.server import LanguageServer
from pygls.uris import from_fs_path
from pygls.workspace import PositionCodec

from relaxc.base import resources
from relaxc.compiler.syntax import formatter
from relaxc.compiler.syntax.diagnostics import MAX_SPEC_BYTES, Diagnostic, Label, Severity, Source, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.tools.editor.analysis import diagnose, statement_costs
from relaxc.tools.editor.completion import suggest
from relaxc.tools.editor.highlighting import Highlight, highlights
from relaxc.tools.editor.matrices import meaning_at, shape_at
from relaxc.version import __version__

LINE_END = re.compile(r"\r\n?|\n")
"""The line ends of the protocol. pygls isn't used here, since it also ends a line at U+2028 within a comment."""

PAUSE = 0.05
"""Seconds without a change after which a text is checked, so that checks don't pile up while the user types."""
SEVERITIES = {Severity.ERROR: types.DiagnosticSeverity.Error, Severity.WARNING: types.DiagnosticSeverity.Warning}

# Specs are short, so the editor sends the whole text with each change.
server = LanguageServer("relaxc", __version__, text_document_sync_kind=types.TextDocumentSyncKind.Full)


class Positions:
    """Converts between offsets in a text and positions of the protocol. Columns count units of `codec`, like UTF-16."""

    def __init__(self, text: str, codec: PositionCodec) -> None:
        self._text = text
        self._codec = codec
        self._line_starts = [0, *(found.end() for found in LINE_END.finditer(text))]

    def position(self, offset: int) -> Position:
        line = bisect_right(self._line_starts, offset) - 1
        return Position(line, self._codec.client_num_units(self._text[self._line_starts[line] : offset]))

    def range(self, start: int, end: int) -> Range:
        return Range(self.position(start), self.position(end))

    def offset(self, position: Position) -> int:
        """Return the offset of a position. A position beyond the end of its line or of the text stands for that end."""
        if position.line >= len(self._line_starts):
            return len(self._text)
        offset = self._line_starts[position.line]
        units = 0
        while units < position.character and offset < len(self._text) and self._text[offset] not in "\r\n":
            units += self._codec.client_num_units(self._text[offset])
            offset += 1
        return offset


LEGEND = types.SemanticTokensLegend([highlight.value for highlight in Highlight], [])


def _read(uri: str) -> tuple[Source, Positions]:
    """The text in the editor. The source has the file's path, since `edges("FILE")` is relative to it."""
    document = server.workspace.get_text_document(uri)
    text = document.source[: MAX_SPEC_BYTES + 1]  # This is enough for the parser to refuse a longer text.
    return Source(document.path, text), Positions(text, document.position_codec)


# --- diagnostics


@server.feature(types.TEXT_DOCUMENT_DID_OPEN)
@server.feature(types.TEXT_DOCUMENT_DID_CHANGE)
async def check(params: types.DidOpenTextDocumentParams | types.DidChangeTextDocumentParams) -> None:
    """Publish the errors and warnings of a text, unless the text changes again or is closed during the pause."""
    uri = params.text_document.uri
    version = params.text_document.version
    await asyncio.sleep(PAUSE)
    if server.workspace.get_text_document(uri).version == version:
        source, positions = _read(uri)
        found = [_diagnostic(diagnostic, uri, positions) for diagnostic in diagnose(source)]
        server.text_document_publish_diagnostics(types.PublishDiagnosticsParams(uri, found, version))


@server.feature(types.TEXT_DOCUMENT_DID_CLOSE)
def clear(params: types.DidCloseTextDocumentParams) -> None:
    server.text_document_publish_diagnostics(types.PublishDiagnosticsParams(params.text_document.uri, []))


def _diagnostic(diagnostic: Diagnostic, uri: str, positions: Positions) -> types.Diagnostic:
    main, *others = diagnostic.labels
    notes = (f"note: {note}" for note in diagnostic.notes)
    lines = (diagnostic.message, main.text, *notes, diagnostic.help and f"help: {diagnostic.help}")
    related = [_related(label, main.span.source, uri) for label in others]
    return types.Diagnostic(
        positions.range(main.span.start, main.span.end),
        "\n".join(line for line in lines if line),
        SEVERITIES[diagnostic.severity],
        diagnostic.code,
        source="relaxc",
        related_information=related,
    )


def _related(label: Label, edited: Source, uri: str) -> types.DiagnosticRelatedInformation:
    """A further place of a diagnostic, in the edited file or in the library."""
    span = label.span
    is_own = label.span.source is edited
    if not is_own:
        uri = from_fs_path(str(resources.folder("specs").parent / span.source.name)) or uri
    place = Positions(span.source.text, server.workspace.position_codec).range(span.start, span.end)
    return types.DiagnosticRelatedInformation(types.Location(uri, place), label.text or "the cause is here")


# --- requests


@server.feature(types.TEXT_DOCUMENT_HOVER)
def hover(params: types.HoverParams) -> types.Hover | None:
    source, positions = _read(params.text_document.uri)
    offset = positions.offset(params.position)
    if (found := statement_costs(source, offset) or meaning_at(source, offset) or shape_at(source, offset)) is None:
        return None
    span, text = found
    return types.Hover(types.MarkupContent(types.MarkupKind.Markdown, text), positions.range(span.start, span.end))


@server.feature(types.TEXT_DOCUMENT_COMPLETION, types.CompletionOptions(trigger_characters=["."]))
def complete(params: types.CompletionParams) -> list[types.CompletionItem]:
    source, positions = _read(params.text_document.uri)
    return [
        types.CompletionItem(word, kind=types.CompletionItemKind[role], detail=detail or None)
        for word, role, detail in suggest(source, positions.offset(params.position))
    ]


@server.feature(types.TEXT_DOCUMENT_FORMATTING)
def format_(params: types.DocumentFormattingParams) -> list[types.TextEdit]:
    """Format as `relaxc format` does. A text with a syntax error stays as it is."""
    source, positions = _read(params.text_document.uri)
    try:
        text = formatter.format(parse(source))
    except SpecError:
        return []
    return [] if text == source.text else [types.TextEdit(positions.range(0, len(source.text)), text)]


@server.feature(types.TEXT_DOCUMENT_SEMANTIC_TOKENS_FULL, LEGEND)
def highlight(params: types.SemanticTokensParams) -> types.SemanticTokens:
    """Five numbers for each token: line and column relative to the previous token, length, class, and no modifiers."""
    source, positions = _read(params.text_document.uri)
    numbers: list[int] = []
    previous = types.Position(0, 0)
    for class_, start, end in highlights(source.text):
        first, last = positions.position(start), positions.position(end)
        lines = first.line - previous.line
        column = first.character - (0 if lines else previous.character)
        numbers += [lines, column, last.character - first.character, LEGEND.token_types.index(class_), 0]
        previous = first
    return types.SemanticTokens(numbers)
