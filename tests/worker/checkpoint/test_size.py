"""A saved optimizer has no tensor of zeros, and no value in a wider type than the plan keeps."""

import io
from typing import Any

import loops
import pytest
import torch
from pool import Pool
from weak_rows import Weights

STEPS, MORE = 8, 5
"""After 8 steps, the ring has no exchange in flight."""


def saved(value: Any) -> io.BytesIO:
    torch.save(value, file := io.BytesIO())
    file.seek(0)
    return file


def save_and_resume(rank: int, workers: int, spec: str) -> tuple[int, int]:
    """Return the bytes of the saved optimizer, and its bytes if the plan's tensors were all dense and in f32."""
    files, weights = [], []
    for first in (0, STEPS):
        model = Weights(**{f"layer{n}": torch.zeros(96, 128) for n in range(4)})
        optimizer = torch.optim.AdamW(model.parameters())
        for part, file in zip((model, optimizer), files, strict=False):
            part.load_state_dict(torch.load(file, weights_only=True))
        relaxed = loops.plan(spec).attach(model, optimizer)
        for step in range(first, STEPS + MORE):
            if step == STEPS and not first:
                files = [saved(model.state_dict()), saved(optimizer.state_dict())]
            draw = torch.Generator().manual_seed(100 * step + rank)
            optimizer.zero_grad()
            model({name: torch.randn(p.shape, generator=draw) for name, p in model.named_parameters()}).backward()
            optimizer.step()
        weights.append(loops.weights(model))
        relaxed.detach()
    loops.same(*weights)
    loaded = torch.load(io.BytesIO(files[1].getvalue()), weights_only=True)
    for values in map(loaded["relaxc"]["state"].get, ("shared", "private")):
        tensors = {key: value for key, value in values.items() if torch.is_tensor(value)}
        assert all(value.any() or value.untyped_storage().nbytes() <= 4 for value in tensors.values())
        values.update({key: value.float().contiguous() for key, value in tensors.items()})
    return len(files[1].getvalue()), len(saved(loaded).getvalue())


@pytest.mark.parametrize(
    ("spec", "fraction"),
    [
        ("late_updates", 0.7),
        pytest.param("late_signs", 0.7, marks=pytest.mark.slow),
        ("compress=8bit, topology=ring, delay=2", 0.73),
        pytest.param("streaming_diloco", 0.87, marks=pytest.mark.slow),
    ],
)
def test_a_saved_optimizer_is_compact_and_resumes_exactly(pool: Pool, spec: str, fraction: float) -> None:
    for size, dense in pool.run(save_and_resume, 2, spec):
        assert size < fraction * dense
