"""ByteGrad (Gan et al. 2021): gradients and their mean are encoded with 8-bit min-max, without error feedback. Blocks
have 512 elements here."""

from collections.abc import Iterator

from references.harness.codes import minmax
from references.harness.means import coded_gradients
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return coded_gradients(team, lambda x: minmax(8, x))
