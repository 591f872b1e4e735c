"""The way in which a GPU holds its buffers, tried on the CPU: it changes no bit, and leaves little memory in use."""

from typing import Any

import fixed_gradients
import loops
import pytest
import torch
from cases import one_in
from matrix_specs import MATRIX_SPECS
from pool import Pool
from waiting import drain

from relaxc.plan.schedule import transfers
from relaxc.worker.exchange import buffers

SHAPES = {"a": (33, 37), "unused": (700,), "c": (513,), "d": (40, 33)}
LATE = "delay = 2, compensate = none"
ASYNCHRONOUS = """
algorithm a {
  step
  let q = encode(weight, qsgd)
  let own = decode(q)
  let heard = mix(q, ring)
  after async(max = 1) { weight += (heard - own) / 2 }
}
relax with a
"""
SPECS = [
    f"relax gradients {{ compress = 4bit, feedback = both, {LATE} }}",
    f"relax gradients {{ compress = randomk(25%), route = gather, {LATE} }}",
    f"relax gradients for ndim < 2 {{ compress = 8bit, delay = 1 }}\nrelax gradients {{ compress = qsgd, {LATE} }}",
    "relax with streaming_diloco { period = 4, late = 2, momentum = 0.5 }",
    "relax updates { every = 2, compress = 4bit }",
    "relax with loscar { period = 2, late = 3 }",
    "relax weights { compress = 8bit, delay = 2 }",
    "relax with one_bit_adam { warmup = 2 }",
    "relax with noloco { period = 2 }",
    "relax with osgp",
    "relax with moniqua",
    ASYNCHRONOUS,
    "algorithm a { step  weight += delay(mix(weight, ring) - weight, async(max = 1)) }\nrelax with a",
    *MATRIX_SPECS.values(),
]


def attach(spec: str, shapes: dict[str, tuple[int, ...]], is_on_demand: bool) -> tuple[Any, Any, Any]:
    model = fixed_gradients.model_of(shapes)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(buffers, "allocates_on_demand", lambda _device: is_on_demand)
        return model, optimizer, fixed_gradients.plan_of(spec, shapes).attach(model, optimizer)


def step(model: Any, optimizer: Any, rank: int, t: int) -> list[torch.Tensor]:
    """No worker has a gradient for `unused` in every third iteration."""
    optimizer.zero_grad()
    used = {name: p for name, p in model.items() if name != "unused" or t % 3}
    fixed_gradients.backward(used, rank, t)
    optimizer.step()
    return loops.weights(model)


def train(rank: int, spec: str, is_on_demand: bool) -> list[torch.Tensor]:
    """Return the weights of all iterations and two checkpoints. The first checkpoint is loaded again."""
    model, optimizer, relaxed = attach(spec, SHAPES, is_on_demand)
    found = []
    for t in range(11):
        found += step(model, optimizer, rank, t)
        if t in (3, 4):
            state = relaxed.state_dict()
            found += [value for value in state.values() if isinstance(value, torch.Tensor)]
        if t == 3:
            relaxed.load_state_dict(state)
    relaxed.detach()
    return found


def same_bits(rank: int, workers: int, spec: str) -> None:
    with pytest.MonkeyPatch.context() as patch:  # rank 0 decodes whole buckets, and the others decode chunks
        patch.setattr(transfers, "LARGEST_DECODED", 0 if rank else 1 << 22)
        loops.same(train(rank, spec, True), train(rank, spec, False))


@pytest.mark.parametrize("spec", one_in(30, SPECS))
def test_memory_on_demand_changes_no_bit(pool: Pool, spec: str) -> None:
    pool.run(same_bits, 3, spec)


def many_pieces(rank: int, workers: int) -> None:
    results = []
    for is_on_demand in (True, False):
        model, optimizer, relaxed = attach("relax gradients { compress = 8bit }", {"a": (8_000_000,)}, is_on_demand)
        results.append([step(model, optimizer, rank, t) for t in range(2)][-1])
        relaxed.detach()
    loops.same(*results)


@pytest.mark.slow
def test_pieces_take_turns_with_their_messages(pool: Pool) -> None:
    pool.run(many_pieces, 2)


def buffers_in_use(rank: int, workers: int) -> list[int]:
    """Return how many buckets have memory for their exchange buffer after each iteration."""
    model, optimizer, relaxed = attach("relax updates { every = 3, delay = 1 }", SHAPES, True)
    counts = []
    for t in range(6):
        step(model, optimizer, rank, t)
        connection = relaxed._worker.connection
        drain(connection)
        connection.programs.transfers.release_retired()
        counts.append(sum(buffers.is_allocated(b.memory.exchange_buffers[0][0].tensor) for b in connection.buckets))
    relaxed.detach()
    return counts


def test_a_buffer_has_memory_only_while_its_exchange_is_in_flight(pool: Pool) -> None:
    assert pool.run(buffers_in_use, 2)[0] == [0, 0, 1, 0, 0, 1]
