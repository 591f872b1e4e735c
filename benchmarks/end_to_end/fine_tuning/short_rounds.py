"""Fine-tunes distilgpt2 for about 24 steps in several rounds, to show how well the ratios of the times repeat.

In a round, the methods run one after the other. The rounds take about three hours on a quiet machine with two cores.
"""

import argparse
from functools import partial

from benchmarks.end_to_end.fine_tuning.inputs import download_and_fine_tune
from benchmarks.end_to_end.fine_tuning.study import ALONE, DDP, DEFAULT, FP16_HOOK, POWERSGD, Setting
from benchmarks.support.results import Results, parse_arguments

RESULTS = Results.beside(__file__)
SETTING = Setting(target=3.77, evaluate_from=22, most_steps=40, held_out=16)
"""The target is the loss of DDP after 24 steps, rounded up."""
METHODS_BY_ROUND = (
    (DEFAULT, POWERSGD, ALONE, FP16_HOOK, DDP),
    (DEFAULT, POWERSGD, ALONE, FP16_HOOK),
    (DEFAULT, POWERSGD, ALONE, FP16_HOOK),
    (DEFAULT, DDP),
    (DEFAULT, DDP),
    (DEFAULT, DDP),
)
"""The default runs in all rounds, since each ratio is taken within a round."""


def runs() -> list[tuple[str, int]]:
    """Return the method and the round of each run. The methods take turns, since the machine's speed drifts."""
    return [(method, number) for number, methods in enumerate(METHODS_BY_ROUND, 1) for method in methods]


def measure() -> None:
    for method, number in runs():
        run = partial(download_and_fine_tune, method, SETTING)
        RESULTS.measure(run, method=method, round=number, **SETTING._asdict())


if __name__ == "__main__":
    parse_arguments(argparse.ArgumentParser(description=__doc__), RESULTS)
    measure()
