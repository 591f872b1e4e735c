"""Classifies optimizers by the names of their classes and states, where their behaviour doesn't show the answer."""

import re
from enum import Flag, auto
from functools import cache


class Trait(Flag):
    ADAPTIVE = auto()
    """It normalizes its steps."""
    MATRIX = auto()
    """It orthogonalizes or preconditions with matrices."""
    DECOUPLED = auto()
    """Its step removes the fraction `lr * weight_decay` of each weight."""
    WHOLE_WORD = auto()
    """The name counts only as a whole word, so that Hadamard, Accordion, Kronos, Lambda and ClipSGD don't match."""


TRAITS = {
    name: traits
    for names, traits in {
        "NAdam RAdam Adamax AdEMAMix AdaBelief Adadelta Adafactor Adagrad RMSprop": Trait.ADAPTIVE,
        "NovoGrad Prodigy Sophia Signum": Trait.ADAPTIVE,
        "Adam Adan LAMB LARS Rprop": Trait.ADAPTIVE | Trait.WHOLE_WORD,
        "AdamW": Trait.ADAPTIVE | Trait.DECOUPLED,
        "Lion": Trait.ADAPTIVE | Trait.DECOUPLED | Trait.WHOLE_WORD,
        "Muon": Trait.ADAPTIVE | Trait.DECOUPLED | Trait.MATRIX,
        "Scion SOAP Shampoo Kronecker": Trait.ADAPTIVE | Trait.MATRIX,
        "Dion Kron": Trait.ADAPTIVE | Trait.MATRIX | Trait.WHOLE_WORD,
        "Orthogonal KFAC": Trait.MATRIX,
        "PSGD PSGDLRA": Trait.MATRIX | Trait.WHOLE_WORD,
    }.items()
    for name in names.lower().split()
}
ADAPTIVE_STATES = ("exp_avg_sq", "exp_avg_sq_row", "square_avg")
"""States that show an adaptive optimizer of any name."""
AVERAGES = ("ax",)
"""States that equal the weights until their averaging begins, and that no step reads. ASGD has one."""
SECOND_SEQUENCES = ("z", "x0")
"""States from which an optimizer computes the weights: a schedule-free one has the first, and MADGRAD the second."""


@cache
def traits_of(optimizer: type) -> Trait:
    """Return the traits of each name that occurs, in any case, in the name of a class or of its base classes.

    A variant such as DAdaptLion may scale the step. So DECOUPLED needs the exact name, apart from Paged, 8bit or Fp8.
    """
    names = " ".join(base.__name__ for base in optimizer.__mro__)
    words = [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", names)]
    found = TRAITS.get(re.sub(r"^paged|(\d+bit|fp8)$", "", optimizer.__name__.lower()), Trait(0))
    for name, traits in TRAITS.items():
        if name in (words if Trait.WHOLE_WORD in traits else names.lower()):
            found |= traits & ~Trait.DECOUPLED
    return found
