"""The enums of a plan are checked by mypy."""

from pathlib import Path

import pytest

from relaxc.plan import enums


@pytest.mark.slow
def test_mypy_rejects_the_comparison_of_a_kind_with_a_string(tmp_path: Path) -> None:
    """`make check` then finds such a comparison anywhere in the package."""
    mypy = pytest.importorskip("mypy.api")
    code = Path(enums.__file__).read_text() + 'def is_mix(kind: ExchangeKind) -> bool:\n    return kind == "mix"\n'
    report, _, _ = mypy.run(["--strict", "--config-file=", f"--cache-dir={tmp_path}", "-c", code])
    assert report.count("[comparison-overlap]") == 1
