"""The texts and the targets of runs with slow workers."""

from collections.abc import Iterator

from benchmarks.support.results import Results
from benchmarks.support.targets import Target

(RATES,) = Results.of_scripts(__file__, "step_rate")


def kept_rate(exchange: str) -> float:
    row = RATES.one(exchange=exchange)
    return row["one_slow_worker"] / row["equal_workers"]


def step_rate() -> str:
    return (
        f"If one of four workers is five times as slow, another worker keeps {100 * kept_rate('ready_pairs'):.0f} % of "
        f"its throughput with asynchronous pairwise averaging, and {100 * kept_rate('DDP'):.0f} % with DDP."
    )


def targets() -> Iterator[Target]:
    yield Target("asynchronous pairs: step rate beside a slow worker / without", 0.95, kept_rate("ready_pairs"))


TEXTS = {"step_rate": step_rate}
PLOTS = {}
