"""The headline of the README, and the figures of docs/studies/fine-tuning.md."""

from collections.abc import Iterator
from itertools import pairwise
from statistics import median

from benchmarks.end_to_end.fine_tuning.study import (
    ALONE,
    DDP,
    DEFAULT,
    FP16_HOOK,
    HOSTS,
    LATE_UPDATES,
    METHODS,
    RESULTS,
    SETTING,
    Setting,
)
from benchmarks.support import tables
from benchmarks.support.results import Row
from benchmarks.support.targets import Target

MODEL_NAME = SETTING.model.split("/")[-1]
TOKENS = SETTING.global_batch * SETTING.length
"""The tokens of a step, on all hosts together."""


def run_of(method: str) -> Row:
    return RESULTS.one(method=method, **SETTING._asdict())


def seconds(method: str) -> float:
    return run_of(method)["seconds"][-1]


def _name(method: str) -> str:
    return f"`{method}`" if method in (DEFAULT, LATE_UPDATES) else method


def break_even_tokens() -> float:
    """Return the tokens of a step at which one host alone is as fast as the default.

    The time of one host alone is assumed to be proportional to the tokens. Under `relaxc run`, the hosts divide this
    time among them, and add a fixed time for their exchanges.
    """
    shared = seconds(ALONE) / HOSTS
    return TOKENS * (seconds(DEFAULT) - shared) / (seconds(ALONE) - shared)


def break_even_mbit() -> float:
    """Return the link rate in Mbit/s at which one host alone is as fast as the default.

    This assumes that none of the additional time on a slower link overlaps with computing.
    """
    megabits = 8 * run_of(DEFAULT)["megabytes"]
    return megabits / (megabits / SETTING.mbit + seconds(ALONE) - seconds(DEFAULT))


def headline() -> str:
    over_ddp, over_hook, over_alone = (seconds(method) / seconds(DEFAULT) for method in (DDP, FP16_HOOK, ALONE))
    return (
        f"Under `relaxc run`, an unchanged Trainer script fine-tunes {MODEL_NAME} on two emulated CPU hosts at "
        f"{SETTING.mbit} Mbit/s **{over_ddp:.1f} times as fast as with DDP**. That is {over_hook:.1f} times as fast as "
        f"with torch's fp16 hook, and {over_alone:.1f} times as fast as on one host alone."
    )


def details() -> str:
    def cells(method: str) -> list[str]:
        run = run_of(method)
        return [
            _name(method),
            f"{seconds(method):.0f} s",
            f"{seconds(DDP) / seconds(method):.2f}",
            f"{run['last_loss']:.3f}",
            f"{run['seconds'][0]:.1f} s",
            f"{median(end - start for start, end in pairwise(run['seconds'])):.1f} s",
            f"{run['megabytes']:,.0f} MB",
            f"{run['peak_gigabytes']:.1f} GB",
        ]

    header = ["method", "time", "speed-up over DDP", "last loss", "before step 1", "median step", "sent", "peak memory"]
    plans = ", then ".join(f"{steps} steps with {plan}" for plan, steps in run_of(DEFAULT)["plans"])
    return (
        f"{tables.table(header, map(cells, METHODS))}\n\n"
        f"Each run makes {SETTING.steps} steps with a global batch of {SETTING.global_batch} sequences of "
        f"{SETTING.length} tokens. The loss is measured on {SETTING.held_out} held-out sequences, and starts at "
        f"{run_of(DDP)['first_loss']:.3f}. `relaxc run` made {plans}."
    )


def break_even() -> str:
    return (
        f"One host alone is faster than `relaxc run` below about **{round(break_even_tokens(), -1):,.0f} tokens in a "
        f"step** at {SETTING.mbit} Mbit/s, or below about **{round(break_even_mbit(), -1):,.0f} Mbit/s** with "
        f"{TOKENS:,} tokens in a step."
    )


def other_settings() -> str:
    """Return a table with the seconds of the methods in each other setting of the result file."""

    def cells(setting: Setting) -> list[str]:
        times = (RESULTS.one(method=method, **setting._asdict())["seconds"][-1] for method in METHODS)
        return [
            f"{setting.global_batch * setting.length:,} tokens, {setting.mbit} Mbit/s",
            *map("{:.0f} s".format, times),
        ]

    settings = {Setting(*(row[name] for name in Setting._fields)) for row in RESULTS.rows()} - {SETTING}
    return tables.table(["step and link", *map(_name, METHODS)], map(cells, sorted(settings)))


def targets() -> Iterator[Target]:
    for method in (DEFAULT, LATE_UPDATES):
        name = f"fine-tuning: time of `{method}`, relative to the fastest run without relaxc"
        yield Target(name, 1, seconds(method) / min(map(seconds, (ALONE, FP16_HOOK, DDP))), at_most=True)


TEXTS = {text.__name__: text for text in (headline, details, break_even, other_settings)}
PLOTS = {}
