"""docs/reference/errors.md explains each error code, and its examples cause the errors."""

import ast
import re
from pathlib import Path

import pytest

from relaxc.base.resources import PACKAGE, folder
from relaxc.cli import main, spec_commands
from relaxc.cli.error_reference import ErrorEntry, read_entries
from relaxc.compiler.syntax.diagnostics import Source

PATH = folder("docs") / "reference" / "errors.md"
ENTRIES = read_entries()
SPEC_EXAMPLES = [entry for entry in ENTRIES.values() if entry.language == "relax"]
EDGE_FILES = {"uneven.arrows": "0 1\n1 2\n2 0\n0 2\n", "pairs.edges": "0 1\n2 3\n"}


def test_every_code_has_an_entry_and_every_entry_a_code() -> None:
    folders = (PACKAGE, folder("runtime"), folder("codegen"))
    sources = [path for each in folders for path in each.rglob("*") if path.suffix in {".py", ".cpp", ".h", ".j2"}]
    raised = {code for path in sources for code in re.findall(r"\bRX\d{4}\b", path.read_text("utf-8"))}
    assert set(ENTRIES) == raised
    headings = re.findall(r"^## (RX\d{4})", PATH.read_text("utf-8"), re.MULTILINE)
    assert headings == sorted(ENTRIES), "an entry is malformed, duplicated or out of order"


def test_error_codes_of_specs_have_examples() -> None:
    """The three exceptions need a long text or a command line, or are a note of `relaxc explain`."""
    without = [entry.code for entry in ENTRIES.values() if entry.code < "RX0400" and entry.language != "relax"]
    assert without == ["RX0007", "RX0109", "RX0366", "RX0384"]


@pytest.mark.parametrize("entry", SPEC_EXAMPLES, ids=lambda entry: entry.code)
def test_an_example_causes_its_error_alone(entry: ErrorEntry, tmp_path: Path) -> None:
    for name, text in EDGE_FILES.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "example.relax").write_text(entry.example)
    source = Source.read(tmp_path / "example.relax")
    checked, errors = spec_commands.attempt(lambda: spec_commands.check_spec(source, {}))
    diagnostics = errors if checked is None else checked.warnings
    raised_in_training = entry.code >= "RX0600"
    assert {d.code for d in diagnostics} == (set() if raised_in_training else {entry.code})
    assert entry.remedy or (diagnostics and all(d.help for d in diagnostics))


def test_an_error_without_a_remedy_is_raised_with_a_help() -> None:
    """The errors of specs are checked with their examples."""
    codes = {entry.code for entry in ENTRIES.values() if not entry.remedy and entry not in SPEC_EXAMPLES}
    texts = (path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    nodes = (node for text in texts if any(code in text for code in codes) for node in ast.walk(ast.parse(text)))
    calls = [n.args for n in nodes if isinstance(n, ast.Call) and n.args and getattr(n.args[0], "value", 0) in codes]
    assert {code.value for code, *_ in calls} == codes
    assert not [code.value for code, *texts in calls if len(texts) < 2]


def test_explain_prints_an_entry(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status(["explain", "rx0403"]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("RX0403: a model that already exchanges gradients\n")
    assert (
        "    model = DistributedDataParallel(model)\n" in shown and "\nRemedy: give `attach` the bare model." in shown
    )
    assert main.status(["explain", "RX0102"]) == 0
    assert capsys.readouterr().out.endswith("    relax gradients { delay = 1, delay = 2 }\n")
    assert main.status(["explain", "RX403"]) == 2
    assert capsys.readouterr().err == "relaxc: there is no error RX403: did you mean `RX0403`?\n"


def test_explain_prints_a_link_as_the_path_of_its_page() -> None:
    texts = " ".join(entry.as_text() for entry in read_entries().values())
    pages = re.findall(r"\(docs/([^#)]*)", texts)
    assert pages and all((folder("docs") / page).is_file() for page in pages) and not re.search(r"]\(\S*\.md", texts)
