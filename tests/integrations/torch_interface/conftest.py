"""The tests of this folder compare scripts with plain torch. `make test-newest-torch` runs them on the newest torch."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from random_scripts.comparison import Comparison


@pytest.fixture(scope="module")
def comparison() -> Iterator[Comparison]:
    pools = Comparison()
    yield pools
    pools.close()
