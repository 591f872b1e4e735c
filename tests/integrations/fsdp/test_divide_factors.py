"""`--shards` leaves the gradients of FSDP2 as they are, whatever the mesh, the divide factor and the dtype."""

import pytest
from divide_factors import ALL_ROWS, TOLERANCES, check_gradients


def test_a_divide_factor_is_applied_once() -> None:
    check_gradients("cpu", "host", rows=("4", "float32"))


@pytest.mark.slow
@pytest.mark.parametrize("shards", ["host", "1", "2", "4"])
def test_each_gradient_is_that_of_the_mesh_of_the_script(shards: str) -> None:
    check_gradients("cpu", shards)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", TOLERANCES)
def test_a_named_spec_gives_the_same_gradients(dtype: str) -> None:
    """Each row attaches a plan, so one launch for all dtypes would time out on a busy machine."""
    check_gradients("cpu", "host", "allreduce", (ALL_ROWS[0], dtype))
