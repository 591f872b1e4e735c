"""Runs all benchmarks that need no GPU, one after the other. The exit status is 1 if a run fails.

Each benchmark measures only the runs that its result files lack. Run the benchmarks on a quiet machine: other programs
can change the measured ratios by 10 %.
"""

import argparse

from benchmarks.publish import folders
from benchmarks.support.command import run_each


def commands() -> list[str]:
    """Return the modules to run. The efficiencies are exported first, since the tables of other folders use them."""
    others = (folder for folder in folders() if folder not in ("convergence", "gpu"))
    return ["convergence.other_specs", "convergence", "convergence.export", *others]


if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__).parse_args()
    run_each(commands())
