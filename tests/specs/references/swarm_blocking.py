"""SwarmSGD (Nadiradze et al. 2021, algorithm 1), blocking: when a random number of local steps is over, pairs
average."""

from collections.abc import Iterator

from references.harness.team import Given, Team, mixed, place, step_alone


def rule(team: Team, given: Given) -> Iterator[None]:
    rounds = 0
    for t in range(10**6):
        step_alone(team)
        if given.drawn(t, 4):
            matrix = given.matrix(rounds)
            assert all(float(w) in (0, 0.5, 1) for w in matrix.reshape(-1)), "a worker must have at most one peer"
            place(team, mixed(matrix, [w.weight for w in team]))
            rounds += 1
        yield
