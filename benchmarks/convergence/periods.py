"""Measures how the efficiency of `late_signs` falls with its period.

It can be stopped at any time, and continues where it stopped.
"""

import argparse
from dataclasses import replace

from benchmarks.convergence.efficiency import efficiency
from benchmarks.convergence.results import FOLDER, SavedRuns
from benchmarks.convergence.tasks import TASKS
from relaxc.predict.efficiency import ALONE, PERIODS, with_period

STEPS = 960
"""The longest period makes 30 rounds in these steps. The small tasks would end after 8 rounds."""
PERIOD_TASKS = tuple(
    replace(TASKS[name], name=name.removesuffix("_long"), steps=STEPS, is_long=False)
    for name in ("pretraining_long", "flow_small", "contrastive", "vocabulary_long")
)
"""The language models take the larger corpus or the lower rate of their long tasks."""
SPECS = tuple(map(with_period, PERIODS))
RESULTS = FOLDER / "periods.jsonl"


def main() -> None:
    saved = SavedRuns(RESULTS)
    for spec in (*SPECS, ALONE):
        for task in PERIOD_TASKS:
            print(spec, task.name, efficiency(saved, task, spec, seeds=1), flush=True)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    main()
