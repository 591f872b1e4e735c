"""The PTX instructions that the longest warp of a thread block runs in the kernels of `fitted`. The others wait for it."""

from collections.abc import Iterator

import gpu
import pytest
import torch

from benchmarks.gpu.kernel_speed import Case, Gpu

pytestmark = gpu.only_mock_gpu

LIMITS = {
    Case("fitted(2.5)", "encode_with_feedback"): 2900,
    Case("fitted(2.5)", "decode"): 1150,
    Case("fitted(2.5)", "encode_with_feedback", is_of_default_plan=True): 4150,
    Case("fitted(2.5)", "average", is_of_default_plan=True): 5900,
    Case("fitted(2.5)", "decode", is_of_default_plan=True): 1350,
}


@pytest.fixture(scope="module")
def card() -> Iterator[Gpu]:
    card = Gpu(list(LIMITS), 4096)
    card.job(next(iter(LIMITS)))()  # writes a message
    yield card
    card.engine.stop()


@pytest.mark.parametrize("case", LIMITS, ids=str)
def test_the_longest_warp_is_short(card: Gpu, case: Case) -> None:
    job = card.job(case)
    with gpu.counting() as counts:
        job()
        torch.cuda.synchronize()
    assert 0 < counts.longest_warp <= LIMITS[case]
