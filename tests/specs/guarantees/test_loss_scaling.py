"""A GradScaler doesn't change the result, and it sees each overflow."""

import loops
import pytest
import torch
from guarantees import WORKERS, Network, batch, cases, distributed, is_asynchronous, skip_if_lacked
from pool import Pool, WorkerError
from pretended_hosts import on_host
from torch import nn

pytestmark = pytest.mark.every_case
STEPS = 12
CODECS = {
    "fixed levels": "send level: int(8) = round(512 * x)  receive = level / 512",
    "a clipped cast": "send value: bf16 = clamp(x, -10, 10)  receive = value",
    "an epsilon": "send size: f32 = max(abs(x)) + 1e-8  send v: int(4) = round(7 * x / size)  receive = v * size / 7",
    "a square root": "send root: bf16 = sign(x) * sqrt(abs(x))  receive = root * abs(root)",
}
"""Codecs that aren't scale-invariant."""
BLOCK_EXPONENT = """
codec own() {
  per block(32)
  send e: int(8) = logb(max(abs(x))) - 6
  send v: int(8) = round(x / 2 ^ e)
  receive = v * 2 ^ e
}
relax gradients { compress = own }
"""
"""A spec whose codec is scale-invariant, but has no field that can hold NaN."""


def train(rank: int, spec: str, has_scaler: bool, overflow_at: int = -1) -> tuple[list[torch.Tensor], list[float]]:
    """Return the last weights, and the loss scale after each step. The scale doubles after three good steps."""
    module = Network("hidden")
    optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
    scaler, scales = torch.amp.GradScaler("cpu", growth_interval=3, enabled=has_scaler), []
    with distributed(module, optimizer, spec, scaler=scaler) as model:
        for step in range(STEPS):
            tokens, targets = batch(rank, step)
            factor = torch.inf if (rank, step) == (1, overflow_at) else 1
            scaler.scale(factor * nn.functional.mse_loss(model(tokens), targets)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scales.append(scaler.get_scale())
    return [p.detach() for p in module.parameters()], scales


def compare(rank: int, _workers: int, spec: str, hosts: str) -> None:
    with on_host(hosts, rank):
        loops.same(train(rank, spec, has_scaler=True)[0], train(rank, spec, has_scaler=False)[0])


@pytest.mark.parametrize(("spec", "hosts"), [*cases(["ab"]), ("majority_vote", "aabb")])
def test_a_grad_scaler_changes_no_bit(pool: Pool, spec: str, hosts: str) -> None:
    skip_if_lacked(spec, "loss scaling")
    if is_asynchronous(spec):
        pytest.skip("two runs of an asynchronous spec differ anyway")
    pool.run(compare, len(hosts), spec, hosts)


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_a_grad_scaler_changes_no_bit_with_a_users_codec(pool: Pool, codec: str) -> None:
    spec = f"codec own() {{ per block(64)  {CODECS[codec]} }}\nrelax gradients {{ compress = own, feedback = both }}"
    pool.run(compare, WORKERS, spec, "ab")


def scales_around_an_overflow(rank: int, _workers: int, spec: str) -> list[float]:
    return train(rank, spec, has_scaler=True, overflow_at=1)[1][:3]


@pytest.mark.parametrize("spec", ["majority_vote", pytest.param(BLOCK_EXPONENT, id="own", marks=pytest.mark.slow)])
def test_all_workers_see_an_overflow_that_their_codec_hides(pool: Pool, spec: str) -> None:
    assert pool.run(scales_around_an_overflow, WORKERS, spec) == [[65536, 32768, 32768]] * WORKERS


def step_with_signs(rank: int, _workers: int, dtype: torch.dtype, passes_scaler: bool) -> None:
    module, scaler = Network().to(dtype), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
    loops.plan("majority_vote").attach(module, optimizer, scaler=scaler if passes_scaler else None)
    scaler.scale(module(batch(rank, 0)[0]).mean()).backward()
    scaler.step(optimizer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "passes_scaler", "code"), [(torch.float32, False, "RX0432"), (torch.float16, True, "RX0614")]
)
def test_gradients_that_cant_be_unscaled_are_refused(
    pool: Pool, dtype: torch.dtype, passes_scaler: bool, code: str
) -> None:
    with pytest.raises(WorkerError, match=code):
        pool.run(step_with_signs, WORKERS, dtype, passes_scaler)
