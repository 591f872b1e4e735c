"""GASLoC (Cagnasso et al. 2026): a_t = x_t + eta (x after H steps - x_t); x_{t+1} = a_t - alpha L a_t + gamma (a_t -
a_{t-1}), where L = I - W is the Laplacian of this round's graph."""

from collections.abc import Iterator

from references.harness.team import Given, Team, mixed, place, step_alone

SETTINGS = {"period": 5}


def rule(team: Team, given: Given, period: int, eta: float = 1, alpha: float = 1, gamma: float = 0.5) -> Iterator[None]:
    x = before = [w.weight for w in team]
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            a = [old + eta * (w.weight - old) for old, w in zip(x, team, strict=True)]
            laplacian = [own - mean for own, mean in zip(a, mixed(given.matrix(t // period - 1), a), strict=True)]
            x = [own - alpha * pull + gamma * (own - old) for own, pull, old in zip(a, laplacian, before, strict=True)]
            before = a
            place(team, x)
        yield
