"""`--shards` leaves the gradients of FSDP2 as they are over NCCL. `make test-versions` tries the oldest torch."""

import gpu
import pytest
from divide_factors import check_gradients


@pytest.mark.parametrize(("shards", "spec"), [("host", ""), ("1", ""), ("1", "allreduce")])
def test_each_gradient_is_that_of_the_mesh_of_the_script(shards: str, spec: str) -> None:
    gpu.needs_devices(4)
    check_gradients("cuda", shards, spec, ("0,6", "float32") if spec else ("0,4,6", "float32,bfloat16,float16"))
