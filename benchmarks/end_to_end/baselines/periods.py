"""Times `late_signs` on a link that is slower than those of the study, with its default period and the advised one."""

from functools import partial

from benchmarks.end_to_end.baselines.settings import PERIOD_RESULTS, SLOWEST_CLUSTER, SLOWEST_SPECS
from benchmarks.end_to_end.baselines.study import Study
from benchmarks.end_to_end.baselines.times import time_spec
from benchmarks.step_time.steps.timing import SCALE
from benchmarks.support.gpt2 import gpt2_layers
from benchmarks.support.results import Row

RESULTS = PERIOD_RESULTS


def measure() -> None:
    for spec in SLOWEST_SPECS:
        RESULTS.measure(partial(_timed, spec), spec, method=spec)
    study = Study(trains=True)
    for spec in SLOWEST_SPECS:
        study.counts_of_seeds(spec)


def _timed(spec: str) -> Row:
    return {"step": time_spec(spec, SLOWEST_CLUSTER, gpt2_layers(SCALE), SCALE)}
