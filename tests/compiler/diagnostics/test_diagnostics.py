"""Specs with errors. A comment such as `# error: [RX0201]` or `# warning: [RX0110]` names the codes expected on its
line.

The `.txt` file of a spec has the expected text; `pytest tests/compiler/diagnostics --update-golden` writes it.
"""

import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from relaxc.compiler import pipeline
from relaxc.compiler.syntax.diagnostics import Diagnostic, Source, SpecError, render_text

HERE = Path(__file__).parent
SPECS = sorted(HERE.glob("*.relax"))
EXPECTED = re.compile(r"# (error|warning): ((?:\[RX\d{4}\] ?)+)")


@cache
def diagnostics_of(path: Path) -> tuple[Diagnostic, ...]:
    source = Source(path.name, Source.read(path).text)
    try:
        return pipeline.to_checked(pipeline.to_spec(source, {})).warnings
    except SpecError as error:
        return error.diagnostics


def expected(text: str) -> Counter[tuple[int, str, str]]:
    return Counter(
        (number, match[1], code)
        for number, line in enumerate(text.split("\n"), 1)
        for match in EXPECTED.finditer(line)
        for code in re.findall(r"RX\d{4}", match[2])
    )


def key_of(d: Diagnostic) -> tuple[int, str, str]:
    span = d.labels[0].span
    return span.source.position(span.start)[0], str(d.severity), d.code


@pytest.mark.parametrize("path", SPECS, ids=lambda path: path.stem)
def test_codes_and_lines(path: Path) -> None:
    assert Counter(map(key_of, diagnostics_of(path))) == expected(Source.read(path).text)


@pytest.mark.parametrize("path", SPECS, ids=lambda path: path.stem)
def test_text(path: Path, update_golden: bool) -> None:
    shown = render_text(diagnostics_of(path))
    golden = path.with_suffix(".txt")
    if update_golden:
        golden.write_text(shown)
    assert shown == golden.read_text()
