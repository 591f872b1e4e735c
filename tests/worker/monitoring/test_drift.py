"""`check_every` compares replicas that must be equal, when their weights are complete."""

from pathlib import Path

import pytest
from log_lines import warned
from pool import Pool, WorkerError


def train(rank: int, workers: int, spec: str, spoil: bool) -> list[str]:
    import torch

    import relaxc

    model = torch.nn.Linear(5, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with warned() as said:
        relaxed = relaxc.compile(spec).attach(model, optimizer, check_every=2)
    try:
        for step in range(6):
            model(torch.full((2, 5), 1.0 + rank)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if spoil and step == 3 and rank == 1:
                model.weight.data[1, 2] += 1
    finally:
        relaxed.detach()
    return said


AVERAGED = "algorithm averaged() { step  weight = mean(weight) }\nrelax with averaged"
TRACKED = "algorithm tracked() { state moved = 0  moved = mean(grad)  weight -= lr * moved }\nrelax with tracked"


@pytest.mark.parametrize("spec", ["relax gradients", AVERAGED, TRACKED])
def test_identical_replicas_pass(pool: Pool, spec: str) -> None:
    assert pool.run(train, 3, spec, False) == [[], [], []]


@pytest.mark.parametrize("spec", ["relax gradients", TRACKED])
def test_a_replica_that_was_changed_is_named(pool: Pool, spec: str) -> None:
    with pytest.raises(
        WorkerError, match=r"RX0605: replicas differ after iteration \d+: parameter weight of rank 1 differs"
    ):
        pool.run(train, 3, spec, True)


def attach_in_parts(rank: int, workers: int, folder: str) -> list[str]:
    import torch

    import relaxc

    model = torch.nn.Linear(5, 3)
    with warned() as said:
        relaxc.compile(f"{folder}/apart.relax").attach(model, torch.optim.SGD(model.parameters(), 0.1)).detach()
    return said


def corrected_over(rank: int, workers: int, folder: str, topology: str) -> list[str]:
    import torch

    import relaxc
    from relaxc.errors import RelaxError

    model = torch.nn.Linear(5, 3)
    with warned() as said:
        try:
            plan = relaxc.compile(Path(f"{folder}/{topology}.relax"))
            plan.attach(model, torch.optim.SGD(model.parameters(), 0.1)).detach()
        except RelaxError as error:
            return [error.code]
    return said


@pytest.mark.slow
def test_an_unstable_topology_is_warned_of(pool: Pool, tmp_path: Path) -> None:
    """D2 with four workers is at its limit on a ring, beyond it on a graph of pairs, and stable on the lazy version of
    both."""
    (tmp_path / "swaps").write_text("0 1 0.9\n1 2 0.1\n2 3 0.9\n")
    for name, topology in (("ring", "ring"), ("swaps", 'edges("swaps")'), ("lazy", "lazy(ring)")):
        (tmp_path / f"{name}.relax").write_text(f"relax with d2 {{ topology = {topology} }}\n")
    (said, *others) = pool.run(corrected_over, 4, str(tmp_path), "ring")
    assert len(said) == 1 and "use lazy(ring)" in said[0] and others == [[], [], []]
    assert pool.run(corrected_over, 4, str(tmp_path), "swaps") == [["RX0370"]] * 4
    assert pool.run(corrected_over, 4, str(tmp_path), "lazy") == [[]] * 4
    assert pool.run(corrected_over, 3, str(tmp_path), "ring") == [[]] * 3


def test_a_disconnected_topology_is_warned_of(pool: Pool, tmp_path: Path) -> None:
    (tmp_path / "pairs").write_text("0 1\n2 3\n")
    (tmp_path / "apart.relax").write_text('relax with dpsgd { topology = edges("pairs") }\n')
    said = pool.run(attach_in_parts, 4, str(tmp_path))
    assert said == [
        ["edges(2 edges) never connects all 4 workers, so replicas never reach consensus"], [], [], []
    ]  # fmt: skip


def test_a_mean_connects_the_parts_of_a_topology(pool: Pool, tmp_path: Path) -> None:
    (tmp_path / "pairs").write_text("0 1\n2 3\n")
    body = 'step  weight = mix(weight, edges("pairs"))  every 4 { weight = mean(weight) }'
    (tmp_path / "apart.relax").write_text(f"algorithm regions {{ {body} }}\nrelax with regions\n")
    assert pool.run(attach_in_parts, 4, str(tmp_path)) == [[]] * 4
