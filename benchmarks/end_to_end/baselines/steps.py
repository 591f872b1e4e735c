"""Tunes each library, and trains its best settings and relaxc's specs on the test tasks."""

from benchmarks.end_to_end.baselines.settings import (
    LIBRARIES,
    LIBRARY_RESULTS,
    NETWORKS,
    ONE_HOST,
    SLOWEST,
    SLOWEST_SPECS,
)
from benchmarks.end_to_end.baselines.study import Study

RESULTS = LIBRARY_RESULTS


def measure() -> None:
    study = Study(trains=True)
    for network in NETWORKS:
        for spec in (network.default, network.named):
            study.of_spec(spec, network)
    for spec in SLOWEST_SPECS:
        study.of_spec(spec, SLOWEST)
    for library in (ONE_HOST, *LIBRARIES):
        for network in NETWORKS:
            study.of_library(library, network)
