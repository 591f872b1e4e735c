"""The rates that `relaxc predict` assumes, against the benchmarks that measure them."""

import pytest

from benchmarks.step_time.kernels import codec_speed
from relaxc.predict.ranking import manifest_of
from relaxc.predict.simulator.hardware import CPU, KernelCosts


def test_the_predicted_rate_of_fitted_relative_to_memcpy_is_the_measured_one() -> None:
    """Dividing by the time of memcpy cancels the speed of the machine."""
    saved, costs = codec_speed.RESULTS.one(codec="fitted(4)"), KernelCosts(CPU, None)
    codec = manifest_of("four_bits").exchanges[-1].codec
    predicted = costs.coding(codec, saved["elements"]) / costs.elementwise(saved["elements"], operands=2)
    assert predicted == pytest.approx((saved["encode"] + saved["decode"]) / 2 / saved["memcpy"], rel=0.25)
