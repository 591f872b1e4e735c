"""Each figure of the README, which is also the site's front page, comes from a result file."""

import re

import pytest
from folders import ROOT

from benchmarks.publish import BLOCK, folders, with_results

PAGE = (ROOT / "README.md").read_text()
CODE_OR_TARGET = re.compile(r"```.*?```|`[^`]*`|<!--.*?-->|\]\([^)]*\)", re.DOTALL)
FIGURE = re.compile(r"(?<![\w.-])\d[\d.,]*(?: [\w%]+)?|\b(?:half|twice|a (?:third|quarter|tenth)|\w+ times)\b")
NOT_MEASURED = re.compile(r"Python 3\.\d+|PyTorch 2\.\d+")


def figures_by_hand(page: str) -> list[str]:
    """Return the figures outside of the generated blocks."""
    return FIGURE.findall(NOT_MEASURED.sub("", CODE_OR_TARGET.sub("", BLOCK.sub("", page))))


def test_no_figure_is_written_by_hand():
    assert not figures_by_hand(PAGE), "generate the sentence from a result file (benchmarks/publish.py)"


@pytest.mark.slow
def test_generated_figures_are_the_figures_of_the_result_files():
    assert {block["folder"] for block in BLOCK.finditer(PAGE)} <= set(folders())
    assert with_results(ROOT / "README.md", folders()) == PAGE, "run python -m benchmarks.publish"


def test_the_page_links_to_a_result_file_of_each_benchmark_that_it_quotes():
    linked = re.findall(r"\]\(benchmarks/([\w/]+)/\w+\.jsonl\)", PAGE)
    assert {block["folder"].replace(".", "/") for block in BLOCK.finditer(PAGE)} <= set(linked)


@pytest.mark.parametrize(
    "claim", ["takes 16.9 s", "sends 14 % of the bytes", "is ten times as fast", "in a quarter of the time"]
)
def test_a_figure_by_hand_is_found(claim):
    assert figures_by_hand(f"relaxc {claim}.")
