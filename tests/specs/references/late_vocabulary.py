"""The rule of late_updates. SGD has no second moment, so its steps are not rescaled.

tests/specs/test_late_specs.py tests the rescaling of Adam's steps.
"""

from collections.abc import Iterator

from references import late_updates
from references.harness.team import Given, Team

DECAY = late_updates.DECAY


def rule(team: Team, given: Given) -> Iterator[None]:
    return late_updates.rule(team, given)
