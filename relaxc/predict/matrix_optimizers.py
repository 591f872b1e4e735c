"""Recognizes the optimizers that orthogonalize or precondition with matrices, and lists the plans that suit them.

Such an optimizer magnifies the weak directions of a gradient, which quantization noise fills.
"""

import re

from relaxc.predict.cost_model import CANDIDATES

NAME_PARTS = ("Muon", "Scion", "Orthogonal", "SOAP", "Shampoo", "Kronecker", "KFAC")
"""Parts of the class names of these optimizers. Only the name identifies one."""
WHOLE_WORDS = ("Dion", "Kron", "PSGD", "PSGDLRA")
"""These count only as whole words, since `ClipSGD` and `Accordion` contain them too."""
FOR_MATRIX_OPTIMIZERS = CANDIDATES[:1]
"""The plans that the autotuner may pick if the script has such an optimizer."""


def is_matrix_optimizer(optimizer: type) -> bool:
    """Whether the name of an optimizer's class or of a base class has one of NAME_PARTS or WHOLE_WORDS, in any case."""
    names = " ".join(base.__name__ for base in optimizer.__mro__)
    words = {word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", names)}
    return any(part.lower() in names.lower() for part in NAME_PARTS) or any(w.lower() in words for w in WHOLE_WORDS)


def why_no_fewer_bits(optimizer: str) -> str:
    """Return the sentence with which the log and `relaxc predict` explain FOR_MATRIX_OPTIMIZERS."""
    return (
        f"automatic mode goes no lower than {FOR_MATRIX_OPTIMIZERS[-1].spec}, since the script has the optimizer "
        f"{optimizer}. Optimizers that orthogonalize or precondition with matrices may need more steps with fewer bits"
    )
