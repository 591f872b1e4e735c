"""Finds an older Python on this machine."""

import shutil
import subprocess
from pathlib import Path

import pytest


def older_python(version: str) -> str:
    """Return the Python of a version such as "3.9", from PATH or from pyenv. Skip the test if there is none."""
    of_pyenv = Path.home().glob(f".pyenv/versions/{version}.*/bin/python")
    for path in filter(None, [*map(str, of_pyenv), shutil.which(f"python{version}")]):
        if subprocess.run([path, "-c", ""], capture_output=True, check=False).returncode == 0:
            return path
    pytest.skip(f"needs Python {version}")
