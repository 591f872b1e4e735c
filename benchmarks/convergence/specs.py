"""The specs of the library that this benchmark measures."""

from relaxc.predict.cost_model import CANDIDATES
from relaxc.predict.efficiency import ALONE

DEFAULT = tuple(candidate.spec for candidate in CANDIDATES)
"""The autotuner's candidates, from the finest to the coarsest."""
RECOMMENDED = {
    "late_updates": "if the default is still communication-bound, preferably with IID data",
    "late_signs": "if even `late_updates` is communication-bound; `--set period=N` fits it to a slower link",
    "low_rank": "to fine-tune a large transformer at 2 Gbit/s or less; it fails on unnormalized regression targets",
}
"""The specs that the guides recommend for `--spec`, each with the situation that it is for."""
RING = "compress=8bit, topology=ring, delay=2"
"""The spec of the README."""
SPECS = (*DEFAULT, *RECOMMENDED, RING, "bf16", ALONE)
WITHOUT_CURES = "compress = quadratic(3)"
"""A spec with levels of a fixed length and without a cap on its residual. It shows the faults on the stress tests."""
PLAIN_WIDTHS = ("compress = 4bit", "compress = 3bit", "compress = 2bit")
"""The shortest specs that a user can write. They run only on the stress tests."""
WITHOUT_SCALES = "compress = 2bit, equilibrate = none"
ONLY_ON_STRESS_TESTS = (WITHOUT_CURES, WITHOUT_SCALES, *PLAIN_WIDTHS)
