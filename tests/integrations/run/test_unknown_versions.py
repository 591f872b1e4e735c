"""Under `relaxc run`, a script can import any version of a library, whichever private names that version lacks."""

import sys
from pathlib import Path

import pytest
from torchrun import output_of, start

pytestmark = pytest.mark.slow


def test_a_library_without_the_patched_names_is_imported_with_a_warning_at_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    versions = {"pytorch_lightning": "1.9.5", "lightning.pytorch": "2.6.99", "safetensors.torch": "9", "deepspeed": "9"}
    monkeypatch.chdir(tmp_path)
    for name, version in versions.items():
        Path(*name.split(".")).mkdir(parents=True)
        for folder in {name.partition(".")[0], name.replace(".", "/")}:
            Path(folder, "__init__.py").write_text(f"__version__ = {version!r}\n")
    output = output_of(start("-m", "relaxc", "run", "--", sys.executable, "-c", f"import {', '.join(versions)}"))
    warned = [name for name in versions if f"can't patch this version of {name}:" in output]
    assert warned == ["lightning.pytorch", "safetensors.torch", "deepspeed"], output
