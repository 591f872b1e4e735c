"""The Markdown files serve a reader of the repository: each relative link, image and anchor leads to a tracked file."""

import posixpath
import re
import subprocess
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from folders import ROOT
from markdown_it import MarkdownIt
from markdown_it.token import Token


@cache
def tracked() -> dict[str, str]:
    """The files that git tracks, with the text of the Markdown files."""
    if not (ROOT / ".git").exists():
        pytest.skip("needs a checkout")
    paths = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    return {path: (ROOT / path).read_text() if path.endswith(".md") else "" for path in paths}


@cache
def tokens(text: str) -> list[Token]:
    return MarkdownIt().enable("table").parse(text)


def targets(parsed: list[Token]) -> Iterator[str]:
    for token in parsed:
        yield from (str(token.attrs[name]) for name in ("href", "src") if name in token.attrs)
        if token.type.startswith("html"):
            yield from re.findall(r'(?:href|src|srcset)="([^"]+)"', token.content)
        yield from targets(token.children or [])


@cache
def anchors(text: str) -> set[str]:
    """The anchors that GitHub gives the headings. A repeated heading gets a number."""
    headings = [tokens(text)[n + 1] for n, token in enumerate(tokens(text)) if token.type == "heading_open"]
    titles = ["".join(part.content for part in heading.children) for heading in headings]
    counts = Counter(re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{n}" if n else slug for slug, count in counts.items() for n in range(count)}


def dead_links(files: Mapping[str, str]) -> Iterator[str]:
    folders = {str(folder) for path in files for folder in Path(path).parents}
    for page, text in files.items():
        for target in targets(tokens(text)):
            url = urlsplit(target)
            path = posixpath.normpath(posixpath.join(posixpath.dirname(page), unquote(url.path))) if url.path else page
            has_anchor = not url.fragment or unquote(url.fragment) in anchors(files.get(path, ""))
            if not url.scheme and not ((path in files or path in folders) and has_anchor):
                yield f"{page}: {target}"


def test_no_link_is_dead() -> None:
    dead = list(dead_links(tracked()))
    assert not dead, "correct these links, or `git add` their files:\n" + "\n".join(dead)


def test_dead_links_of_each_kind_are_found() -> None:
    alive = "[a](../b.md#late_signs) [a](#top) [a](../docs) [a](https://example.org/x) `[a](code.md)`"
    dead = '[a](b.md) [a](../b.md#late-signs) [a](#end) ![a](x.svg) <img src="y.svg">'
    files = {"docs/a.md": f"# Top\n{alive} {dead}", "b.md": "## `late_signs`"}
    found = [link.removeprefix("docs/a.md: ") for link in dead_links(files)]
    assert found == ["b.md", "../b.md#late-signs", "#end", "x.svg", "y.svg"]


def test_the_list_of_all_pages_is_complete() -> None:
    listed = {posixpath.normpath(f"docs/{target}") for target in targets(tokens(tracked()["docs/README.md"]))}
    pages = {path for path in tracked() if path.startswith("docs/") and path.endswith(".md")}
    assert pages - listed == {"docs/README.md"}


def test_only_the_api_has_directives_of_sphinx() -> None:
    """GitHub shows a directive as source code. The page of the API therefore links to the docstrings."""
    import relaxc

    with_directives = {page for page, text in tracked().items() if any(t.info.startswith("{") for t in tokens(text))}
    assert with_directives == {"docs/reference/api.md"}
    linked = re.findall(r"`relaxc\.(\w+)`", tracked()["docs/reference/api.md"])
    assert set(relaxc.__all__) - set(linked) == {"__version__"}
