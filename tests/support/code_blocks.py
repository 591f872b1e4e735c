"""Reads the code blocks of a Markdown page. tests/docs/test_docs.py describes the comments before a block."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

BLOCK = re.compile(
    r"^(?:<!-- (?P<note>[^\n]*) -->\n)?```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)


@dataclass(frozen=True)
class Block:
    language: str
    text: str
    note: str

    @property
    def file(self) -> str | None:
        return self.note.removeprefix("file: ") if self.note.startswith("file: ") else None


def blocks(page: Path) -> Iterator[Block]:
    for found in BLOCK.finditer(page.read_text()):
        if not (found["note"] or "").startswith("not run: "):
            yield Block(found["language"], found["text"], found["note"] or "")


def version(diff: str, sign: str) -> str:
    """The old (`-`) or the new (`+`) text of a diff."""
    return "".join(f"{line[1:]}\n" for line in diff.splitlines() if line[:1] in ("", " ", sign))


def save(block: Block, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if block.language != "diff":
        path.write_text(block.text)
        return
    old = version(block.text, "-")
    assert path.read_text().count(old) == 1, f"{path.name} does not have these lines once:\n{old}"
    path.write_text(path.read_text().replace(old, version(block.text, "+")))
