from pathlib import Path

import pytest


@pytest.fixture
def root(own_cache: Path) -> Path:
    return own_cache
