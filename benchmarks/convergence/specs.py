"""The specs of the library that this benchmark measures."""

from relaxc.predict.cost_model import CANDIDATES
from relaxc.predict.efficiency import ALONE

DEFAULT = {candidate.spec: candidate.change for candidate in CANDIDATES}
"""The autotuner's candidates, each with its difference from DDP."""
RECOMMENDED = {
    "late_updates": "local SGD whose updates are averaged in 2 bits, every 2 steps and with a delay of 1 step",
    "late_signs": "the same in 1 bit, every 4 steps and with a delay of 1 step",
    "late_moments": "as `late_updates`, also with a delay of 1 step, but with a shared second moment, for non-IID data",
}
"""The specs that the guides recommend for `--spec`."""
OTHERS = ("low_rank", "bf16", "late_embeddings", "late_gradients", "late_rounds_4", "late_rounds")
SPECS = (*DEFAULT, *RECOMMENDED, *OTHERS, ALONE)
WITHOUT_CURES = "compress = quadratic(3)"
"""A spec with levels of a fixed length and without a cap on its residual. It shows the faults on the stress tests."""
PLAIN_WIDTHS = ("compress = 4bit", "compress = 3bit", "compress = 2bit")
"""The shortest specs that a user can write. They must pass the stress tests too."""
ONLY_ON_STRESS_TESTS = (WITHOUT_CURES, *PLAIN_WIDTHS)
