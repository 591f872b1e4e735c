"""Fixtures for tests whose workers fail.

No test here depends on the speed of the machine. All workers begin with timeouts that no test reaches. A test that needs
a timeout shortens it when its workers train, and only until the fault has been noticed.
"""

import pytest
from member_runs import Run


@pytest.fixture
def run(processes):
    return Run(processes)
