"""Groups, meshes and specs with which a sharded model would train wrongly are refused. All ranks have equal shapes."""

from collections.abc import Callable
from contextlib import closing

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from pool import Pool
from sharded import Net, Setting
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import relaxc


def attach(model: nn.Module, group: object, spec: str = "relax gradients") -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loops.plan(spec).attach(model, optimizer, group=group)  # type: ignore[arg-type]


def sharded_net(mesh: DeviceMesh) -> nn.Module:
    return sharded.make(Setting(), mesh["shard"])[0]


def crossed(mesh: DeviceMesh) -> dist.ProcessGroup:
    """A group of ranks that have different parts."""
    groups = [dist.new_group(ranks) for ranks in ([0, 3], [1, 2])]
    return groups[0 if dist.get_rank() in (0, 3) else 1]


def only_the_layers(mesh: DeviceMesh) -> nn.Module:
    model = Net()
    fully_shard(model.hidden, mesh=mesh["shard"])
    return model


def shard_after_attach(mesh: DeviceMesh) -> None:
    model = Net()
    attach(model, mesh["replicate"])
    sharded.shard(model, mesh["shard"])
    model(torch.zeros(1, 6))


def optimizer_of_gathered_weights(mesh: DeviceMesh) -> None:
    model = sharded_net(mesh)
    with torch.no_grad():
        model(torch.zeros(1, 6))
    attach(model, mesh["replicate"])


SIDES = "algorithm a { weight -= lr * sqrt(rows) * mean(grad) }\nrelax with a"
NORM = """
algorithm follow_signs() {
  let length = mean(norm(grad))
  step
  weight -= lr * length * sign(grad)
}
relax with follow_signs
"""


def with_membership(mesh: DeviceMesh) -> None:
    model, optimizer = sharded.make(Setting(), mesh["shard"])
    with closing(relaxc.Membership(dist.HashStore)) as membership:
        loops.plan("relax gradients").attach(model, optimizer, membership=membership)


CASES: dict[str, tuple[str, Callable[[DeviceMesh], None], str]] = {
    "no group": ("RX0403", lambda m: attach(sharded_net(m), None), 'pass group=mesh["replicate"]'),
    "the group of the shards": ("RX0403", lambda m: attach(sharded_net(m), m["shard"]), "is spread over ranks"),
    "the whole mesh": ("RX0607", lambda m: attach(sharded_net(m), m), "a mesh with 2 dimensions, replicate, shard"),
    "all ranks of HSDP": ("RX0403", lambda m: attach(sharded.make(Setting(), m)[0], None), 'group=mesh["replicate"]'),
    "different parts": ("RX0601", lambda m: attach(sharded_net(m), crossed(m)), "part 1 of 2 of first.weight"),
    "layers alone": ("RX0403", lambda m: attach(only_the_layers(m), m["replicate"]), "fully_shard(model"),
    "sharded after attach": ("RX0409", shard_after_attach, "call fully_shard first"),
    "a membership": ("RX0428", with_membership, "sharded=True"),
    "an optimizer made after an evaluation": ("RX0429", optimizer_of_gathered_weights, "call model.reshard()"),
    "a norm": ("RX0426", lambda m: attach(sharded_net(m), m["replicate"], "dgc"), "clip_grad_norm_"),
    "a norm in a message": ("RX0426", lambda m: attach(sharded_net(m), m["replicate"], NORM), "clip_grad_norm_"),
    "the sides of a matrix": ("RX0426", lambda m: attach(sharded_net(m), m["replicate"], SIDES), "`rows` of each whole"),
    "asynchronous": ("RX0427", lambda m: attach(sharded_net(m), m["replicate"], "async_average"), "synchronous"),
    "pairs that are ready": ("RX0427", lambda m: attach(sharded_net(m), m["replicate"], "swarm"), "synchronous"),
}  # fmt: skip


def refusal(_rank: int, _workers: int, case: str) -> str:
    code, call, _ = CASES[case]
    mesh = sharded.make_mesh()
    return loops.refused(code, lambda: call(mesh))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_refusal_names_a_remedy(pool: Pool, case: str) -> None:
    for sentence in pool.run(refusal, 4, case):
        assert CASES[case][2] in sentence
