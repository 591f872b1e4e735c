"""The rule of late_sparse for matrices, with a delay of 2. SGD has no second moment, so its steps are not rescaled.

tests/specs/test_late_specs.py tests the rescaling of Adam's steps.
"""

from collections.abc import Iterator

from references import late_sparse
from references.harness.team import Given, Team

SHAPES, DECAY = late_sparse.SHAPES, late_sparse.DECAY


def rule(team: Team, given: Given) -> Iterator[None]:
    return late_sparse.sparse_rule(team, given, late=2, boost=3)
