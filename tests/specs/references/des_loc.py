"""DES-LOC (Iacob et al. 2025) with Adam: weights, u and v are averaged every K, 3 K and 6 K steps, each before it is
used: u = b1 u + (1 - b1) g; v = b2 v + (1 - b2) g^2; x = x - lr u / (sqrt(v) + eps)."""

from collections.abc import Iterator

from references.harness.team import Given, Team, average, place

SETTINGS = {"period": 4}
MOMENTUM = 0


def rule(
    team: Team, given: Given, period: int, b1: float = 0.95, b2: float = 0.99, eps: float = 1e-8
) -> Iterator[None]:
    u, v = [0 * w.weight for w in team], [0 * w.weight for w in team]
    for t in range(1, 10**6):
        gradients = [w.gradient for w in team]
        if t % (3 * period) == 0:
            u = [average(u)] * len(team)
        if t % (6 * period) == 0:
            v = [average(v)] * len(team)
        if t % period == 0:
            place(team, [average([w.weight for w in team])] * len(team))
        for i, (worker, g) in enumerate(zip(team, gradients, strict=True)):
            u[i] = b1 * u[i] + (1 - b1) * g
            v[i] = b2 * v[i] + (1 - b2) * g.square()
            worker.weight = worker.weight - worker.rate * u[i] / (v[i].sqrt() + eps)
        yield
