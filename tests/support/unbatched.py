"""Lets the mock GPU match a CPU bit for bit in specs with matrices."""

from contextlib import AbstractContextManager
from unittest.mock import patch

from relaxc.plan.parameters import Parameter
from relaxc.worker.exchange.matrix_calls import MatrixCall


def unbatched_arithmetic() -> AbstractContextManager[object]:
    """Compute the matrices of each batch in turn, since a batch rounds differently. The buckets keep their cohorts."""

    def run_batch(_first: MatrixCall, calls: dict[Parameter, MatrixCall]) -> None:
        for parameter, call in calls.items():
            call._run_one(parameter, 0)

    return patch.object(MatrixCall, "_run_batch", run_batch)
