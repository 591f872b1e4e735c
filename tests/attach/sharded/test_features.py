"""Further features of an attached plan, such as join(), on sharded models."""

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from folders import ROOT
from pool import Pool
from sharded import Net, Setting
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)

from relaxc.attach.attached_plan import AttachedPlan
from relaxc.errors import ModelError

pytestmark = pytest.mark.slow


def attached(mesh: DeviceMesh, spec: str, **settings: object) -> tuple[nn.Module, torch.optim.Optimizer, AttachedPlan]:
    model, optimizer = sharded.make(Setting(), mesh["shard"])
    relaxed = loops.plan(spec).attach(model, optimizer, group=mesh["replicate"], **settings)  # type: ignore[arg-type]
    return model, optimizer, relaxed


def same_replicas(model: nn.Module) -> None:
    """Check that the whole weights are equal on all ranks."""
    weights = sharded.full_weights(model)
    for others in loops.everywhere(weights, dist.get_world_size()):
        loops.same(weights, others)


def common_weights(_rank: int, _workers: int) -> None:
    model, optimizer, relaxed = attached(sharded.make_mesh(), "relax updates { every = 2 }")
    for iteration in range(2):
        sharded.ordinary_step(model, optimizer, iteration, relaxed)
    same_replicas(model)
    sharded.ordinary_step(model, optimizer, 2, relaxed)
    with relaxed.consensus():
        same_replicas(model)
    assert relaxed.metrics()["members"] == 2
    relaxed.detach()


def test_the_replicas_are_equal_after_a_round_and_within_consensus(pool: Pool) -> None:
    pool.run(common_weights, 4)


def evaluated_before_attach(rank: int, _workers: int) -> None:
    """After the evaluation FSDP keeps the weights of the outermost module gathered."""
    mesh = sharded.make_mesh()
    model, optimizer = sharded.make(Setting(wrap=nn.ModuleList), mesh["shard"])
    with torch.no_grad():
        model(sharded.batch(rank, 0))
    relaxed = loops.plan("relax gradients").attach(model, optimizer, group=mesh["replicate"])
    sharded.ordinary_step(model, optimizer, 0, relaxed)
    relaxed.detach()
    same_replicas(model)


def test_an_evaluation_before_attach(pool: Pool) -> None:
    pool.run(evaluated_before_attach, 4)


def held_gradients(rank: int, _workers: int) -> None:
    """Gradients of several batches are held side by side, and one user's buffer receives them all."""
    mesh = sharded.make_mesh()
    model, _optimizer, relaxed = attached(mesh, "relax gradients", check_every=2)
    held, copies = [], []
    for iteration in range(3):
        model.zero_grad()
        sharded.loss(model, sharded.batch(rank, iteration)).backward()
        gradients = [p.grad for p in model.parameters()]
        assert all(isinstance(g, DTensor) for g in gradients)
        held += [g.to_local() for g in gradients]  # type: ignore[union-attr]
        copies += [g.to_local().clone() for g in gradients]  # type: ignore[union-attr]
    loops.same(held, copies)
    own = [p.grad.to_local() for p in model.parameters()]  # type: ignore[union-attr]
    for gradient in own:
        gradient.zero_()
    sharded.loss(model, sharded.batch(rank, 2)).backward()
    loops.same(own, copies[-len(own) :])
    relaxed.detach()


def test_gradients_that_the_user_holds_do_not_change(pool: Pool) -> None:
    pool.run(held_gradients, 4)


def skipped_step(_rank: int, _workers: int) -> None:
    """A GradScaler skips a step, and its exchange of weights runs in the next forward, before FSDP gathers them."""
    mesh, weights = sharded.make_mesh(), []
    replica, part = mesh.get_local_rank("replicate"), mesh.get_local_rank("shard")
    for is_sharded in (True, False):
        torch.manual_seed(3)
        model = Net()
        if is_sharded:
            sharded.shard(model, mesh["shard"])
        optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.5), torch.amp.GradScaler("cpu", init_scale=256.0)
        plan = loops.plan("relax weights { every = 2 }")
        relaxed = plan.attach(model, optimizer, group=mesh["replicate"], scaler=scaler)
        for iteration in range(5):
            x = sharded.batch(replica, iteration)
            optimizer.zero_grad()
            loss = sharded.loss(model, x.chunk(2)[part] if is_sharded else x)
            scaler.scale(loss * (torch.inf if iteration == 3 and replica == 0 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
        relaxed.detach()
        weights.append(sharded.full_weights(model))
    loops.close(*weights, tolerance=1e-5)


def test_an_exchange_in_the_next_forward(pool: Pool) -> None:
    pool.run(skipped_step, 4)


OWN_UPDATE = """
algorithm own_update() {
  weight -= lr * mean(grad)
}
relax with own_update
"""


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(6), nn.Linear(6, 16), nn.Linear(16, 6)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.down(torch.relu(self.up(self.norm(x))))
        return y


def sequence_parallelism(_rank: int, _workers: int) -> None:
    """Each rank of a replica computes the norm of a part of the rows, so that its gradient there is a partial sum."""
    mesh, weights = sharded.make_mesh(), []
    for is_parallel in (True, False):
        torch.manual_seed(3)
        model = Block()
        if is_parallel:
            styles = {
                "norm": SequenceParallel(sequence_dim=0),
                "up": ColwiseParallel(input_layouts=Shard(0)),
                "down": RowwiseParallel(output_layouts=Replicate()),
            }
            parallelize_module(model, mesh["shard"], styles)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        relaxed = loops.plan(OWN_UPDATE).attach(model, optimizer, group=mesh["replicate"])
        for iteration in range(4):
            x = sharded.batch(mesh.get_local_rank("replicate"), iteration)
            optimizer.zero_grad()
            own = x.chunk(2)[mesh.get_local_rank("shard")] if is_parallel else x
            nn.functional.mse_loss(model(own), x.sin()).backward()
            optimizer.step()
        relaxed.detach()
        weights.append(sharded.full_weights(model))
    loops.close(*weights)


def test_gradients_that_are_partial_sums(pool: Pool) -> None:
    pool.run(sequence_parallelism, 4)


def test_replicas_of_one_shard(pool: Pool) -> None:
    """The test of GPUs runs the same function."""
    pool.run(sharded.compare_with_unsharded, 2, "cpu")


class UsedByOneReplica(Net):
    """Its norm is used by the second replica only. PyTorch's HSDP fails there."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = torch.tanh(self.hidden(torch.tanh(self.first(x))))
        result: torch.Tensor = self.last(self.norm(y) if dist.get_rank() >= sharded.SHARDS else y)
        return result


def used_by_one_replica(_rank: int, _workers: int) -> None:
    mesh = sharded.make_mesh()
    setting = Setting(UsedByOneReplica, wrap=(nn.Linear, nn.LayerNorm))
    model, optimizer = sharded.make(setting, mesh["shard"])
    before = sharded.full_weights(model.norm)
    relaxed = loops.plan("relax gradients").attach(model, optimizer, group=mesh["replicate"])
    for iteration in range(2):
        sharded.ordinary_step(model, optimizer, iteration, relaxed)
    relaxed.detach()
    assert not torch.equal(before[0], sharded.full_weights(model.norm)[0])
    same_replicas(model)


def test_a_layer_that_one_replica_uses(pool: Pool) -> None:
    pool.run(used_by_one_replica, 4)


def tensor_parallelism_below(_rank: int, _workers: int) -> None:
    """2 replicas of 1 shard of 2 tensor-parallel ranks, which have the same batches."""
    mesh = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replicate", "shard", "parallel"))
    weights = []
    for is_sharded in (True, False):
        torch.manual_seed(3)
        model = Net()
        if is_sharded:
            parallelize_module(model, mesh["parallel"], {"first": ColwiseParallel(), "hidden": RowwiseParallel()})
            sharded.shard(model, mesh["shard"])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        plan = loops.plan("relax weights { every = 2 }")
        relaxed = plan.attach(model, optimizer, group=mesh["replicate"])
        for iteration in range(4):
            optimizer.zero_grad()
            sharded.loss(model, sharded.batch(mesh.get_local_rank("replicate"), iteration)).backward()
            optimizer.step()
        relaxed.detach()
        weights.append(sharded.full_weights(model))
    loops.close(*weights, tolerance=1e-5)


def test_tensor_parallelism_below_fully_shard(pool: Pool) -> None:
    pool.run(tensor_parallelism_below, 4)


def refusal_of(_rank: int, _workers: int, name: str) -> str | None:
    """Train with a spec of the library. Return the code of the error if a sharded model can't have this spec."""
    mesh = sharded.make_mesh()
    model = sharded.make(Setting(), mesh["shard"])[0]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    try:
        relaxed = loops.plan(name).attach(model, optimizer, group=mesh["replicate"])
    except ModelError as error:
        return error.code
    for iteration in range(5):
        sharded.ordinary_step(model, optimizer, iteration, relaxed)
    with relaxed.consensus():
        same_replicas(model)
    relaxed.detach()
    assert all(bool(w.isfinite().all()) for w in sharded.full_weights(model))
    return None


ASYNCHRONOUS = ("adpsgd", "async_average", "async_bytegrad", "swarm", "swarm_8bit")
REFUSED = {"dgc": "RX0426", "dion": "RX0426"} | dict.fromkeys(ASYNCHRONOUS, "RX0427")


@pytest.mark.parametrize("name", sorted(path.stem for path in (ROOT / "specs").glob("*.relax")))
def test_the_library(pool: Pool, name: str) -> None:
    assert pool.run(refusal_of, 4, name) == [REFUSED.get(name)] * 4
