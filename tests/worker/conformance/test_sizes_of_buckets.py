"""Plans with other sizes and another order of buckets. The buckets never change a result."""

from dataclasses import replace

import loops
import msgspec
import pytest
import torch
from pool import Pool
from torch import nn

import relaxc
from relaxc.attach.plan import Plan
from relaxc.plan.manifest import ModelTrace, WeightUse

pytestmark = pytest.mark.slow

ORDER = ("2.bias", "0.weight", "2.weight", "0.bias")
MIX = "relax weights { topology = ring }"
SPECS = [loops.EXACT, loops.CODED, MIX, "relax weights { topology = ring, compress = 8bit }"]


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(40, 30), nn.Tanh(), nn.Linear(30, 5))


def with_buckets(spec: str, size: int) -> Plan:
    """A plan whose buckets have `size` bytes and the order ORDER. With the size 0 it is the plain plan."""
    plan = relaxc.compile(spec)
    trace = ModelTrace({name: WeightUse(n / 4, n / 4) for n, name in enumerate(ORDER)})
    sizes = dict.fromkeys(("first_bucket_bytes", "bucket_bytes", "compressed_bucket_bytes"), size)
    manifest = msgspec.structs.replace(plan.manifest, trace=trace, **sizes)
    return replace(plan, manifest=manifest) if size else plan


def trained(rank: int, workers: int, spec: str, size: int) -> tuple[list[list[float]], int]:
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
    relaxed = with_buckets(spec, size).attach(net, optimizer)
    generator = torch.Generator().manual_seed(rank)
    for _ in range(4):
        net(torch.randn(8, 40, generator=generator)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    count = len({bucket.parameters for bucket in relaxed._worker.scheduled.schedule.buckets})
    relaxed.detach()
    return [p.detach().flatten().tolist() for p in net.parameters()], count


@pytest.mark.parametrize("spec", SPECS)
def test_buckets_change_no_bit(pool: Pool, spec: str) -> None:
    plain = pool.run(trained, 2, spec, 0)
    apart = pool.run(trained, 2, spec, 600)
    assert [weights for weights, _ in plain] == [weights for weights, _ in apart]
    assert [count for _, count in plain] == [1, 1]
    assert [count for _, count in apart] == [3, 3]
