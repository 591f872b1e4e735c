"""`--shards` leaves the gradients of FSDP2 as they are, whatever the mesh, the divide factor and the dtype."""

import pytest
from divide_factors import check_gradients


def test_a_divide_factor_is_applied_once() -> None:
    check_gradients("cpu", "host", rows=("4", "float32"))


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "spec"), [("host", ""), ("1", ""), ("2", ""), ("4", ""), ("host", "allreduce")])
def test_each_gradient_is_that_of_the_mesh_of_the_script(shards: str, spec: str) -> None:
    check_gradients("cpu", shards, spec)
