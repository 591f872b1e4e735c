"""8-bit min-max between hosts (as in Bagua, Gan et al. 2021). A worker of the team stands for a host.

Each host's gradient is encoded with error feedback. The mean over the hosts is encoded again before it is sent back.
"""

from collections.abc import Iterator

from references.harness.codes import minmax
from references.harness.means import Squeeze
from references.harness.team import Given, Team, step_with


def rule(team: Team, given: Given) -> Iterator[None]:
    squeeze = Squeeze(lambda x: minmax(8, x), owner_remembers=False)
    while True:
        step_with(team, squeeze.mean([host.gradient for host in team]))
        yield
