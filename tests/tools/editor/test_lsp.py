"""The client of pygls talks to the real command `relaxc lsp` on its standard input and output."""

import asyncio
import re
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG

from relaxc.cli.main import status

pytest.importorskip("pygls")

from lsprotocol import types
from pygls.lsp.client import LanguageClient
from pygls.uris import to_fs_path

WIDE = "\U0001f600"
"""One character, which is two units of UTF-16."""


class Editor:
    """Runs the asynchronous client for tests that wait for each answer. It shows one file at a time."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.uri, self.numbers = folder, "", count(1)
        self.loop, self.client = asyncio.new_event_loop(), LanguageClient("tests", "1")
        self.published: asyncio.Queue[types.PublishDiagnosticsParams] = asyncio.Queue()
        self.messages: list[str] = []
        self.client.feature(types.TEXT_DOCUMENT_PUBLISH_DIAGNOSTICS)(lambda params: self.published.put_nowait(params))  # noqa: PLW0108
        self.client.feature(types.WINDOW_SHOW_MESSAGE)(lambda params: self.messages.append(params.message))
        self.wait(self.client.start_io(sys.executable, "-m", "relaxc", "lsp"))
        started = self.wait(self.client.initialize_async(types.InitializeParams(types.ClientCapabilities())))
        self.capabilities = started.capabilities
        self.notify("initialized", types.InitializedParams())

    def wait(self, awaitable: Any) -> Any:
        return self.loop.run_until_complete(asyncio.wait_for(awaitable, HANG))

    def notify(self, method: str, params: Any) -> None:
        async def send() -> None:
            getattr(self.client, method)(params)

        self.wait(send())

    def diagnostics(self, version: int | None) -> list[types.Diagnostic]:
        while (published := self.wait(self.published.get())).uri != self.uri or published.version != version:
            pass
        return list(published.diagnostics)

    def open(self, text: str, uri: str = "") -> list[types.Diagnostic]:
        self.uri = uri or (self.folder / f"unsaved {next(self.numbers)}.relax").as_uri()
        item = types.TextDocumentItem(self.uri, "relax", 0, text)
        self.notify("text_document_did_open", types.DidOpenTextDocumentParams(item))
        return self.diagnostics(0)

    def change(self, *texts: str) -> list[types.Diagnostic]:
        for text in texts:
            document = types.VersionedTextDocumentIdentifier(version=next(self.numbers), uri=self.uri)
            change = types.TextDocumentContentChangeWholeDocument(text)
            self.notify("text_document_did_change", types.DidChangeTextDocumentParams(document, [change]))
        return self.diagnostics(document.version)

    def ask(self, request: str, params: type, **fields: Any) -> Any:
        send = getattr(self.client, f"text_document_{request}_async")
        return self.wait(send(params(text_document=types.TextDocumentIdentifier(self.uri), **fields)))

    def hover(self, line: int, character: int) -> types.Hover | None:
        return self.ask("hover", types.HoverParams, position=types.Position(line, character))

    def complete(self, line: int, character: int) -> dict[str, types.CompletionItem]:
        items = self.ask("completion", types.CompletionParams, position=types.Position(line, character))
        return {item.label: item for item in items}

    def format(self) -> list[types.TextEdit]:
        return list(self.ask("formatting", types.DocumentFormattingParams, options=types.FormattingOptions(2, True)))

    def tokens(self) -> list[int]:
        return list(self.ask("semantic_tokens_full", types.SemanticTokensParams).data)

    def close(self) -> int:
        """End the server as an editor does, and return its exit status."""
        self.wait(self.client.shutdown_async(None))
        self.notify("exit", None)
        self.wait(self.client.stop())
        self.loop.close()
        return self.client._server.returncode


@pytest.fixture(scope="module")
def editor(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Editor]:
    editor = Editor(tmp_path_factory.mktemp("specs"))
    yield editor
    libraries = Path(f"/proc/{editor.client._server.pid}/maps").read_text()
    assert editor.close() == 0
    assert "libtorch" not in libraries, "the server has imported torch"
    assert not editor.messages


def place(found: types.Range) -> tuple[int, int, int, int]:
    return found.start.line, found.start.character, found.end.line, found.end.character


# --- diagnostics


def test_a_text_above_the_limit_gets_one_error_and_is_not_formatted(editor: Editor) -> None:
    (found,) = editor.open("relax   gradients\n" + "# a comment\n" * 100_000)
    assert found.code == "RX0007" and "100,000 bytes" in found.message
    assert editor.format() == []
    assert len(editor.tokens()) < 5 * 10_000


def test_a_no_break_space_is_no_error(editor: Editor) -> None:
    assert editor.open("relax\xa0gradients\n") == []


def test_an_error_appears_with_its_help_and_goes_away(editor: Editor) -> None:
    (error,) = editor.open("# a comment\nrelax gradients { compress = 7bit }\n")
    assert (error.code, error.severity, place(error.range)) == (
        "RX0201",
        types.DiagnosticSeverity.Error,
        (1, 29, 1, 33),
    )
    assert error.message.startswith("no 7bit codec\n") and "\nhelp: use 1bit, 2bit, 3bit, 4bit or 8bit" in error.message
    assert editor.change("relax gradients { compress = 8bit }") == []
    (warning,) = editor.change("relax gradients for ndim < 2")
    assert (warning.code, warning.severity) == ("RX0304", types.DiagnosticSeverity.Warning)
    editor.notify("text_document_did_close", types.DidCloseTextDocumentParams(types.TextDocumentIdentifier(editor.uri)))
    assert editor.diagnostics(None) == []


def test_positions_count_utf16_units_and_only_real_line_ends(editor: Editor) -> None:
    (error,) = editor.open(f'# \u2028\r\nrelax gradients for "{WIDE * 9}" {{ compress = 7bit }}\r\nrelax gradients')
    assert place(error.range) == (1, 54, 1, 58)
    assert "8bit" in editor.complete(1, 54) and "route" in editor.complete(1, 43)


def test_a_second_place_is_related_information(editor: Editor) -> None:
    (error,) = editor.open("relax gradients { delay = 1, delay = 2 }")
    (first,) = error.related_information
    assert (first.message, first.location.uri) == ("first given here", editor.uri)
    assert place(first.location.range) == (0, 18, 0, 23)


def test_an_error_in_the_library_is_shown_at_the_statement_that_causes_it(editor: Editor) -> None:
    (error,) = editor.open("relax with sparta for ndim < 2\nrelax with sparta { part = 0 }\n")
    assert error.message.startswith("division by zero") and place(error.range) == (1, 0, 1, 30)
    files = [Path(to_fs_path(related.location.uri)) for related in error.related_information]
    assert [file.name for file in files] == ["sparta.relax", "randomk.relax"] and all(map(Path.is_file, files))


def test_a_file_of_edges_is_found_beside_the_spec(editor: Editor) -> None:
    (editor.folder / "links.txt").write_text("0 1\n1 2\n2 0\n")
    assert editor.open('relax weights { topology = edges("links.txt") }') == []


def test_a_text_without_a_file_gets_answers(editor: Editor) -> None:
    (error,) = editor.open('relax weights { topology = edges("missing.txt") }', "untitled:Untitled-1")
    assert error.code == "RX0213"
    assert editor.change("relax  gradients") == []
    assert editor.hover(9, 9) and editor.complete(9, 9) and editor.format() and editor.tokens()


def test_half_written_text_gets_answers(editor: Editor) -> None:
    text = 'relax gradients for "a" { compress = minmax(4, '
    editor.open("")
    for end in (0, 3, 12, 22, 25, 36, len(text)):
        assert editor.change(*(text[:typed] for typed in range(max(end - 3, 0), end + 1)))
        assert editor.hover(0, 0) is None and editor.hover(7, 7) is None
        editor.complete(0, end + 5)
        editor.tokens()
    assert editor.format() == []


# --- hover

FAMILIES = {
    "exact": ("relax gradients", "6 bytes per iteration (100 % of DDP's)", "0,"),
    "compressed": ("relax gradients { compress = 4bit }", "0.754 bytes per iteration (12.6 %", "0,"),
    "delayed": ("relax gradients { compress = bf16, delay = 2 }", "3 bytes per iteration (50 %", "2,"),
    "local steps": ("relax with local_sgd { period = 8 }", "0.75 bytes per iteration (12.5 %", "0,"),
    "DiLoCo": ("relax with diloco { period = 50, momentum = 0.5 }", "0.12 bytes per iteration (2 %", "0,"),
    "gossip": ("relax with dpsgd", "8 bytes per iteration (133 %", "0,"),
    "asynchronous": ("relax with swarm", "up to 1 bytes per iteration", "unlimited,"),
}
"""A statement with its bytes and its staleness. In an all-reduce, each of 4 workers sends 1.5 times its 4 bytes."""


@pytest.mark.parametrize("family", FAMILIES)
def test_hover_has_the_figures_of_explain(family: str, editor: Editor, capsys: pytest.CaptureFixture[str]) -> None:
    statement, sent, staleness = FAMILIES[family]
    editor.open(f"# {family}\n{statement}\n")
    assert editor.hover(0, 3) is None
    hover = editor.hover(1, 8)
    assert place(hover.range) == (1, 0, 1, len(statement))
    text = hover.contents.value
    shown = dict(re.findall(r"^- \*\*(\w+):\*\* (.*)", text, re.MULTILINE))
    assert text.startswith("With 4 workers") and "GPT-2" in shown["Memory"]
    assert shown["Sent"].startswith(sent) and shown["Staleness"].startswith(staleness)

    assert status(["explain", statement, "--workers", "4"]) == 0
    explained = capsys.readouterr().out
    assert f"  staleness: {shown['Staleness']}\n" in explained
    assert f" {float(re.search(r'[0-9.]+', shown['Sent'])[0]):.2f} MB " in explained  # for a million parameters
    assert shown["Memory"].split()[0] == explained.partition("A host's GPUs")[0].split()[-1]


def test_hover_explains_matrices(editor: Editor) -> None:
    editor.open(
        "algorithm a() {\n  let p = mean(grad @ ones(columns, 2))\n  grad = p @ ones(2, columns)  step }\nrelax with a"
    )
    assert editor.hover(1, 6).contents.value == "`p` has the shape (rows, 2)."
    assert "matrix product" in editor.hover(2, 11).contents.value


# --- completion, formatting and highlighting


def test_completion_describes_the_library(editor: Editor) -> None:
    editor.open("relax with dil")
    diloco = editor.complete(0, 14)["diloco"]
    assert diloco.kind == types.CompletionItemKind.Function and diloco.detail.startswith("DiLoCo")


def test_formatting_replaces_the_text(editor: Editor) -> None:
    editor.open(f"\nrelax   gradients{{compress=4bit}} # {WIDE}")
    (edit,) = editor.format()
    assert edit.new_text == f"relax gradients {{ compress = 4bit }}  # {WIDE}\n" and place(edit.range) == (0, 0, 1, 37)
    editor.change(edit.new_text)
    assert editor.format() == []


def test_semantic_tokens(editor: Editor) -> None:
    editor.open(f'relax weights for "{WIDE}" {{\n  every = 8 }} # x')
    legend, numbers = editor.capabilities.semantic_tokens_provider.legend.token_types, editor.tokens()
    assert [(*numbers[n : n + 3], legend[numbers[n + 3]]) for n in range(0, len(numbers), 5)] == [
        (0, 0, 5, "keyword"), (0, 6, 7, "enumMember"), (0, 8, 3, "keyword"), (0, 4, 4, "string"),
        (1, 2, 5, "property"), (0, 6, 1, "operator"), (0, 2, 1, "number"), (0, 4, 3, "comment"),
    ]  # fmt: skip


def test_without_pygls_the_command_names_the_extra(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setitem(sys.modules, "pygls", None)
    assert status(["lsp"]) == 1
    shown = capsys.readouterr()
    assert not shown.out and "needs pygls" in shown.err and "pip install 'relaxc[lsp]'" in shown.err
