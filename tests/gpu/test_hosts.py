"""The processes of a host act as one worker on GPUs too, with the bits of the CPU."""

from __future__ import annotations

import gpu
import pytest
import torch
from fixed_gradients import backward, model_of, plan_of
from pool import Pool
from pretended_hosts import on_host

SHAPES = {"weight": (33, 37), "bias": (33,), "unused": (3, 4)}


def train(rank: int, spec: str, hosts: str, device: torch.device | str, **options: object) -> tuple[torch.Tensor, str]:
    model = model_of(SHAPES).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6, foreach=False)
    with on_host(hosts, rank):
        relaxed = plan_of(spec, SHAPES).attach(model, optimizer, **options)
    for iteration in range(4):
        backward(torch.nn.ParameterDict({name: model[name] for name in ("weight", "bias")}), rank, iteration)
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    assert relaxed.stats()["workers"] == 2
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu(), relaxed.stats()["transport"]


def compare_with_cpu(rank: int, _workers: int, spec: str, hosts: str) -> None:
    device = gpu.use_device(rank)
    wanted, _ = train(rank, spec, hosts, "cpu")
    for options in ({"transport": "nccl"}, {"transport": "gloo"}, {"offload": rank == 1}):
        found, transport = train(rank, spec, hosts, device, **options)
        assert transport == options.get("transport", "gloo")
        assert torch.equal(found, wanted), options


@pytest.mark.parametrize(
    ("spec", "hosts"),
    [
        ("four_bits", "abab"),
        ("late_updates", "aab"),
        ("late_gradients", "aab"),
        ("relax weights { every = 2 }", "aab"),
    ],
)
def test_hosts_as_workers_have_the_bits_of_the_cpu(pool: Pool, spec: str, hosts: str) -> None:
    gpu.needs_devices(len(hosts))
    pool.run(compare_with_cpu, len(hosts), spec, hosts)
