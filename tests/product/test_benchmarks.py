"""The benchmarks fit the compiler's interfaces. They take too long to run here."""

from __future__ import annotations

from pathlib import Path

from torchrun import ROOT, torchrun

SCRIPT = """
import importlib, pathlib, sys
sys.path.insert(0, sys.argv[1])
for path in pathlib.Path(sys.argv[1]).glob("[a-z]*.py"):
    importlib.import_module(path.stem)
import kernels
for number, case in enumerate(kernels.cases()):
    kernels.kernels_of(case, number)
"""


def test_benchmarks_can_be_imported_and_generate_their_kernels(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    torchrun(tmp_path / "script.py", str(ROOT / "benchmarks"), workers=1)
