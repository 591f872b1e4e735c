"""Every shipped spec trains a classifier of digits on real workers. Its accuracy exceeds a limit that no broken
exchange reaches."""

from contextlib import nullcontext
from typing import Any

import pytest
from pool import Pool

from relaxc.base.resources import folder

pytestmark = pytest.mark.slow

ASYNCHRONOUS = {"adpsgd", "async_average", "async_bytegrad", "swarm", "swarm_8bit"}
"""test_digits_async.py tests these."""
SPECS = sorted(path.stem for path in folder("specs").glob("*.relax") if path.stem not in ASYNCHRONOUS)
WORKERS = 3
ITERATIONS = 250
BAR = 0.92
BARS = {"gossipgrad": 0.85} | dict.fromkeys(
    ("dgc", "easgd", "gasloc", "late_signs", "late_sparse", "majority_vote", "sparse_vocabulary", "sparseloco"), 0.9
)
"""Plain data-parallel training reaches 0.942.

A worker without an exchange stays below 0.47, since it sees some classes only, and the average of such workers below
0.62. Different classes on each worker are hard for EASGD, gossip, signs, votes and sparse messages.
"""

SHORT = {
    "dgc": "relax gradients for ndim < 2\nrelax with dgc { epoch = 120 }",
    "des_loc": "relax with des_loc { period = 2, eps = 1e-4 }",
    "diloco": "relax with diloco { period = 10 }",
    "eager_diloco": "relax with eager_diloco { period = 5, late = 4, momentum = 0.3 }",
    "gasloc": "relax with gasloc { period = 2, momentum = 0.2 }",
    "loscar": "relax with loscar { period = 2, part = 50%, late = 1 }",
    "muloco": "relax with muloco { period = 5, momentum = 0.5 }",
    "sparseloco": "relax with sparseloco { period = 5 }",
    "sparta_diloco": "relax with sparta_diloco { part = 25%, period = 10, momentum = 0.3 }",
    "easgd": "relax with easgd { period = 2 }",
    "noloco": "relax with noloco { period = 2 }",
    "one_bit_adam": "relax with one_bit_adam { warmup = 60, eps = 1e-4 }",
    "post_local_sgd": "relax with post_local_sgd { start = 100, period = 4 }",
    "qadam": "relax with qadam { warmup = 60, eps = 1e-4 }",
    "slowmo": "relax with slowmo { period = 8 }",
    "streaming_diloco": "relax with streaming_diloco { period = 10, late = 3 }",
    "random_k": "relax gradients for ndim < 2\nrelax gradients { compress = randomk(50%), feedback = worker }",
    "sparta": "relax with sparta { part = 25% }",
    "swarm_blocking": "relax with swarm_blocking { period = geometric(2) }",
    "zero_one_adam": "relax with zero_one_adam { warmup = 60, double = 60, longest = 4, kappa = 8 }",
}
"""Specs whose own periods are for longer trainings, or for data that is not dealt out by class. Some weights have no
gradient all through a warm-up of 60 iterations, which is what the two Adams' comments say to raise eps for: with 1e-8
they come to millions, and how a matrix product rounds decides what is left in the end."""
SGD = (0.02, 0.9)
SETTINGS = {
    "demo": (0.01, 0),
    "des_loc": (0.005, 0),
    "dgc": (0.4, 0),
    "dion": (0.02, 0),
    "ef_signsgd": (0.2, 0),
    "majority_vote": (0.002, 0.9),
    **dict.fromkeys(("one_bit_adam", "qadam", "zero_one_adam"), (0.002, 0)),
}
"""Learning rate and momentum of those that SGD's don't suit: algorithms that are optimizers themselves, and
signs."""


@pytest.fixture(scope="module")
def digits() -> Any:
    """Images and labels. They are loaded here, so that the workers need not import sklearn."""
    from sklearn.datasets import load_digits

    return load_digits(return_X_y=True)


def train(rank: int, workers: int, digits: Any, spec: str | None, settings: tuple[float, float]) -> float:
    """Train on a third of the classes on each worker, and return the accuracy of the average on other data. Without a
    spec nothing is exchanged."""
    import torch
    from torch.nn import functional

    import relaxc

    images = torch.tensor(digits[0], dtype=torch.float32) / 16
    labels = torch.tensor(digits[1])
    held_out = torch.arange(len(labels)) % 5 == 0
    mine = (~held_out & (labels % workers == rank)).nonzero().flatten()
    model = torch.nn.Sequential(torch.nn.Linear(64, 96), torch.nn.ReLU(), torch.nn.Linear(96, 10))
    optimizer = torch.optim.SGD(model.parameters(), settings[0], momentum=settings[1])
    relaxed = relaxc.compile(spec).attach(model, optimizer, check_every=50) if spec else None
    draw = torch.Generator().manual_seed(rank)
    for _ in range(ITERATIONS):
        batch = mine[torch.randint(len(mine), (32,), generator=draw)]
        functional.cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
    with relaxed.consensus() if relaxed else nullcontext(), torch.no_grad():
        accuracy = float((model(images[held_out]).argmax(1) == labels[held_out]).float().mean())
    if relaxed:
        relaxed.detach()
    return accuracy


@pytest.mark.parametrize("name", SPECS)
def test_a_shipped_spec_trains(pool: Pool, digits: Any, name: str) -> None:
    accuracies = pool.run(train, WORKERS, digits, SHORT.get(name, name), SETTINGS.get(name, SGD))
    assert min(accuracies) > BARS.get(name, BAR), accuracies
    assert len(set(accuracies)) == 1, "all workers must end with the averaged weights"


def test_the_limit_is_missed_without_an_exchange(pool: Pool, digits: Any) -> None:
    assert max(pool.run(train, WORKERS, digits, None, SGD)) < 0.6
    assert max(pool.run(train, WORKERS, digits, "relax with local_sgd { period = 1000 }", SGD)) < 0.65, (
        "averaging only at the end must not be enough"
    )
