"""Lists the plans that suit an optimizer that orthogonalizes or preconditions with matrices.

Such an optimizer magnifies the weak directions of a gradient, which quantization noise fills.
"""

from relaxc.predict.cost_model import CANDIDATES

FOR_MATRIX_OPTIMIZERS = CANDIDATES[:1]
"""The plans that the autotuner may pick if the script has such an optimizer."""


def why_no_fewer_bits(optimizer: str) -> str:
    """Return the sentence with which the log and `relaxc predict` explain FOR_MATRIX_OPTIMIZERS."""
    return (
        f"automatic mode goes no lower than {FOR_MATRIX_OPTIMIZERS[-1].spec}, since the script has the optimizer "
        f"{optimizer}. Optimizers that orthogonalize or precondition with matrices may need more steps with fewer bits"
    )
