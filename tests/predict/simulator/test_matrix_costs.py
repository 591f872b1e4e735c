"""The predicted cost of a function of matrices counts the operations that the function runs."""

from dataclasses import replace

import pytest
import torch
from sample_plans import NO_TIME
from torch.utils.flop_counter import FlopCounterMode

from relaxc.model.profile import estimated_profile
from relaxc.plan import matrix_functions, newton_schulz
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.matrix_batches import CHOLESKY_PASSES
from relaxc.predict.network import network_from_rates
from relaxc.predict.ranking import manifest_of
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.simulator.hardware import GPU
from relaxc.predict.simulator.matrix_costs import MatrixCosts, OperationCost

COUNTS_OPERATIONS = MatrixCosts(call=NO_TIME, product=OperationCost(0.0, 1.0), qr=NO_TIME, svd=NO_TIME)
SPEC = "algorithm a { grad = mean(newton_schulz(grad))  step }\nrelax with a"


@pytest.mark.parametrize("steps", [newton_schulz.STEPS, 2])
def test_newton_schulz_costs_the_products_of_its_steps(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(newton_schulz, "STEPS", steps)
    with FlopCounterMode(display=False) as counter:
        matrix_functions._newton_schulz(torch.ones(8, 32))
    (program,) = manifest_of(SPEC).programs
    (kernel,) = [kernel for kernel in program.fused_kernels if kernel.matrix is not None]
    assert COUNTS_OPERATIONS.seconds(kernel, [Parameter(0, "weight", (8, 32), "f32")]) == counter.get_total_flops()


def test_a_gpu_pays_for_one_factorization_of_the_equal_shapes_in_all_buckets() -> None:
    parameters = [Parameter(n, str(n), (4096, 2048 << n % 2), "f32") for n in range(8)]
    forecast = Forecast(manifest_of("low_rank"), estimated_profile(parameters, 0.0, "cuda"), 2)
    counts_passes = MatrixCosts(NO_TIME, NO_TIME, NO_TIME, NO_TIME, cholesky=OperationCost(1.0, 0.0))
    step = forecast.seconds(network_from_rates(1e12), replace(GPU, matrices=counts_passes))
    assert len(forecast.schedule.buckets) > 2 and round(step) == 2 * CHOLESKY_PASSES
