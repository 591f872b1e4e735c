"""DoubleSqueeze (Tang et al. 2019), with signs times mean magnitudes."""

from collections.abc import Iterator

from references.harness.codes import Code, scaled_signs
from references.harness.means import Squeeze
from references.harness.team import Given, Team, step_with


def rule(
    team: Team,
    given: Given,
    code: Code = scaled_signs,
    owner_remembers: bool = True,
    route: str = "all",
    cap_block: int = 0,
    holds_zeros: bool = False,
) -> Iterator[None]:
    squeeze = Squeeze(code, owner_remembers, route, cap_block, holds_zeros)
    while True:
        step_with(team, squeeze.mean([w.gradient for w in team]))
        yield
