"""A spec names the guarantees that it lacks, and `relaxc explain` shows them."""

import re

import pytest
from folders import ROOT
from guarantees import GUARANTEES, RECOMMENDED, lacked_by

from relaxc.cli.main import status
from relaxc.compiler.spec import library


def test_the_page_has_a_section_for_each_guarantee() -> None:
    headings = re.findall(r"^## (.*)", (ROOT / "docs/reference/guarantees.md").read_text(), re.MULTILINE)
    assert tuple(heading.lower() for heading in headings) == GUARANTEES


def test_each_exception_names_a_guarantee_that_a_spec_may_lack() -> None:
    assert set().union(*map(lacked_by, library.specs())) <= set(GUARANTEES) - {"resumes", "freed models"}


@pytest.mark.parametrize("spec", RECOMMENDED)
def test_a_recommended_spec_lacks_at_most_the_exact_zeros(spec: str) -> None:
    assert lacked_by(spec) <= {"zero rows", "zero elements"}


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("four_bits", "this spec gives all of them"),
        ("late_signs", "no guarantee for zero rows and zero elements: one bit has no zero"),
        ("compress=8bit", "only the specs of the library are tested for them"),
    ],
)
def test_explain_names_the_exceptions(spec: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["explain", spec]) == 0
    assert expected in capsys.readouterr().out
