"""Recognizes the optimizers that orthogonalize or precondition with matrices, and lists the plans that suit them.

Such an optimizer magnifies the weak directions of a gradient, which quantization noise fills.
"""

import re
from itertools import pairwise

from relaxc.predict.cost_model import CANDIDATES

MATRIX_OPTIMIZERS = ("Muon", "Dion", "Scion", "Orthogonal", "SOAP", "Shampoo", "Kron", "PSGD", "KFAC")
"""Words in the class names of these optimizers. Only the name identifies one."""
VARIANTS = ("Orthogonalized", "KLSOAP", "Kronecker", "PSGDLRA", "EKFAC")
"""Longer words that name such optimizers too."""
FOR_MATRIX_OPTIMIZERS = CANDIDATES[:1]
"""The plans that the autotuner may pick if the script has such an optimizer."""


def is_matrix_optimizer(optimizer: type) -> bool:
    """Whether the name of an optimizer's class or of a base class has a word of MATRIX_OPTIMIZERS or VARIANTS."""
    known = {name.lower() for name in (*MATRIX_OPTIMIZERS, *VARIANTS)}
    return any(known & _words(base.__name__) for base in optimizer.__mro__)


def _words(name: str) -> set[str]:
    """Return the words of a class name in lower case. Two neighbours also count as one word, as in `KFac`."""
    words = [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]
    return {*words, *map("".join, pairwise(words))}


def why_no_fewer_bits(optimizer: str) -> str:
    """Return the sentence with which the log and `relaxc predict` explain FOR_MATRIX_OPTIMIZERS."""
    return (
        f"automatic mode goes no lower than {FOR_MATRIX_OPTIMIZERS[-1].spec}, since the script has the optimizer "
        f"{optimizer}. Optimizers that orthogonalize or precondition with matrices may need more steps with fewer bits"
    )
