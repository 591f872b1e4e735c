"""Loads the saved scales of `equilibrate`, and converts those of earlier formats.

The residuals belong to the scaled gradients, so they are valid only together with their scales.
"""

from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
import torch

from relaxc.plan.equilibration import Stack, matrix_shape
from relaxc.plan.parameters import Parameter
from relaxc.plan.scales import Scales
from relaxc.worker.attach_results import Connection
from relaxc.worker.exchange.equilibration import SCALES
from relaxc.worker.state.tensor_entries import entries


def fitting_scales(values: Mapping[str, Any], connection: Connection) -> dict[str, torch.Tensor]:
    """Return the saved scales that fit this plan, and the residuals that must change. Others are measured again.

    The residuals in `values` must have the sizes of the connection.
    """
    gradients, fitting, replaced = connection.gradients.equilibration.gradients, {}, {}
    for index, each in gradients.items():
        key = SCALES + each.parameter.name
        saved = values.get(key, ())
        if len(saved) == each.scales.exponents.size:
            fitting[key] = saved
        elif (scales := _earlier_scales(saved, each.parameter)) is not None:
            if scales.stack != each.scales.stack:
                replaced[index], scales = scales, Scales(each.scales.stack, threshold=0)
            fitting[key] = torch.from_numpy(scales.exponents.flatten())
    for entry in entries(connection):
        if entry.is_residual and entry.parameter.index in replaced and entry.key in values:
            first, residual = gradients[entry.parameter.index].first + entry.first, values[entry.key]
            factors = replaced[entry.parameter.index].of_elements(np.arange(first, first + len(residual)))
            fitting[entry.key] = residual / torch.from_numpy(factors).to(residual.device)
    return fitting


def _earlier_scales(saved: Any, parameter: Parameter) -> Scales | None:
    """Read the scales of the formats 7 and 8, in which each parameter but a 3-D stack is the matrix `flatten(1)`."""
    rows, *rest = matrix_shape(parameter)
    scales, columns = Scales(Stack(1, rows, prod(rest)), threshold=0), prod(rest)
    if len(saved) == 2 * (rows + columns):
        lines = slice(None)
    elif len(saved) == 2 * min(rows, columns):  # In format 7, a thin matrix has only the scales of its shorter side.
        lines = slice(rows) if rows < columns else slice(rows, None)
    else:
        return None
    scales.exponents[:, 0, lines] = saved.cpu().numpy().reshape(2, -1)
    return scales
