"""Fixed cases of the fuzzer on the mock GPU, whose operators match a CPU bitwise. `make fuzz-gpu` tries new ones."""

from functools import partial

import gpu
import pytest
from fuzzing import stages
from fuzzing.case import Case, Loop
from fuzzing.generator import random_case
from pool import Pool


@gpu.only_mock_gpu
@pytest.mark.parametrize("seed", range(4))
def test_a_random_case(pool: Pool, seed: int) -> None:
    case = random_case(seed)
    assert stages.verdict_of(partial(stages.workers, pool, "cuda"), case) == stages.Verdict(stages.OK), str(case)


@gpu.only_mock_gpu
def test_hosts_resume_from_their_optimizers_with_a_result_in_flight(pool: Pool) -> None:
    loop = Loop(workers=2, parameters=(((5, 40), "bf16"), ((33,), "f32")), resume=4, ddp=True, hosts=True, scaler=True)
    stages.workers(pool, "cuda", Case(loop, "relax weights { compress = 8bit, topology = ring, delay = 2 }"))
