"""Fixed cases of the fuzzer on the mock GPU, whose operators match a CPU bitwise. `make fuzz-gpu` tries new ones."""

from __future__ import annotations

from functools import partial

import gpu
import pytest
from fuzzing import stages
from fuzzing.generator import random_case
from pool import Pool


@gpu.only_mock_gpu
@pytest.mark.parametrize("seed", range(4))
def test_a_random_case(pool: Pool, seed: int) -> None:
    case = random_case(seed)
    assert stages.verdict_of(partial(stages.workers, pool, "cuda"), case) == stages.Verdict(stages.OK), str(case)
