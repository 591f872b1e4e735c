"""Computes a function of matrices for all workers of the interpreter. plan/matrix_functions.py has the functions."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.environment import Values
from relaxc.compiler.reference.exchange import real_type
from relaxc.plan.enums import Extent
from relaxc.plan.extents import resized
from relaxc.plan.matrix_functions import as_matrix, compute, full_precision
from relaxc.plan.parameters import Parameter

CPU = torch.device("cpu")


class WorkerMatrices(NamedTuple):
    """An argument of a function, with a flat array for each worker."""

    values: Values
    extent: Extent
    is_transposed: bool

    def matrix(self, worker: int, parameter: Parameter) -> torch.Tensor:
        matrix = as_matrix(_aligned(self.values[worker]), parameter, self.extent)
        return matrix.T if self.is_transposed else matrix


def run_function(
    function: str, arguments: Sequence[WorkerMatrices], parameter: Parameter, extent: Extent, workers: int, key: int
) -> Array:
    """Return the flat result of each worker as a row. Workers with equal arguments share one computation."""
    results = np.empty((workers, resized(parameter, extent).elements), real_type(parameter))
    result = _aligned(results[0])
    with full_precision(CPU):
        for w in range(workers):
            if w == 0 or any(a.values[w].tobytes() != a.values[w - 1].tobytes() for a in arguments):
                matrices = [argument.matrix(w, parameter) for argument in arguments]
                compute(function, matrices, as_matrix(result, parameter, extent), key)
            results[w] = result.numpy()
    return results


def _aligned(values: Array) -> torch.Tensor:
    """Copy an array into memory of torch, which is aligned. MKL's order of additions depends on the address."""
    return torch.tensor(values, device=CPU)
