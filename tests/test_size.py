"""The product has no more lines than its limit (CONTRIBUTING.md, "The size of the product")."""

from __future__ import annotations

from pathlib import Path

LIMIT = 62_000
"""Lower it whenever code goes. A commit that raises it says why."""

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = ("relaxc", "runtime", "codegen")
SUFFIXES = {".py", ".pyi", ".cpp", ".h", ".cu", ".cuh", ".j2", ".html", ".css", ".js"}


def lines_of_the_product() -> int:
    """Count physical lines, as `wc -l` does. An sdist has no git, so the files are found by their suffixes."""
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in SUFFIXES)
    return sum(path.read_bytes().count(b"\n") for path in paths)


def test_the_product_is_within_its_limit() -> None:
    lines = lines_of_the_product()
    assert lines <= LIMIT, (
        f"the product has {lines:,} lines, which is {lines - LIMIT:,} more than its limit. "
        "Remove code, or raise LIMIT in tests/test_size.py and say why in the commit message."
    )


if __name__ == "__main__":
    print(f"{lines_of_the_product():,} lines; the limit is {LIMIT:,}")
