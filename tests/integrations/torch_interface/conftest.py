"""The tests of this folder compare scripts with plain torch."""

from collections.abc import Iterator

import pytest
from random_scripts.comparison import Comparison


@pytest.fixture(scope="module")
def comparison() -> Iterator[Comparison]:
    pools = Comparison()
    yield pools
    pools.close()
