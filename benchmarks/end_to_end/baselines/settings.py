"""The networks and the tasks of the study, the settings of each library, and the result files."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from math import ceil
from typing import Any

from benchmarks.step_time.steps.timing import Cluster
from benchmarks.support.results import Results, Row
from relaxc.predict.efficiency import with_period

RELAXC_RESULTS, LIBRARY_RESULTS, POWERSGD_RESULTS = Results.of_scripts(__file__, "relaxc", "libraries", "powersgd")
TIMES, WHOLE_RUN, AGREEMENT = Results.of_scripts(__file__, "times", "whole_run", "agreement")
SEEDS = (0, 1, 2)
TUNING_TASK, FAST_TASK, STEPS = "flow_small", "contrastive", 960
"""Two tasks of benchmarks/convergence. This study trains them longer, since a short run is unfair to long periods."""
WIDE_TASK = "distilgpt2"
"""The task of benchmarks/convergence from which the low-rank methods take their step counts. It has GPT-2's width."""
WIDE_TASKS = (WIDE_TASK, "wide")
"""The low-rank methods also train a wide model from scratch."""
LOW_RANK_SPEC = "low_rank"
RANKS = (8, 16, 32)
"""The ranks of PowerSGD at GPT-2's width. Timed runs divide the width and the rank by 8, so no rank can be below 8."""
TRIALS = 38
"""The variants of `late_updates` and `late_signs` that were tried to tune them. Each library gets as many trials."""
SLOWEST_TRIALS = 13
"""The further trials of each library for the slowest network. Each other network has a third of TRIALS."""
COMPUTE_SECONDS = 0.5
"""The seconds for which a step computes on the emulated accelerator."""
MICRO_BATCHES = 8
"""The row with gradient accumulation divides the computation of a step into this many micro-batches."""
QUANTIZED_FRACTION = {"torchft": 8 / 32, "hivemind": 8 / 16}
"""Scales a measured exchange time to 8-bit messages. torchft is timed in f32, and hivemind in fp16.

torchft's quantization needs a GPU. In favour of both libraries, quantization is assumed to cost no time and no steps.
"""


@dataclass(frozen=True)
class Network:
    """A cluster of the study.

    Attributes:
        key: The name in result files.
        name: The name in tables.
        default: The plan that the autotuner picks.
        named: The spec with local steps that `relaxc predict` ranks first, with its period.
    """

    key: str
    name: str
    cluster: Cluster
    default: str
    named: str

    @property
    def is_slow(self) -> bool:
        """Whether the step counts come from the tasks of tasks.py. Otherwise they come from SEEDS of FAST_TASK."""
        return self.cluster.mbit <= 100


NETWORKS = (
    Network("10G", "10 Gbit/s", Cluster(4, 10_000, "200us", COMPUTE_SECONDS), "four_bits", "late_updates"),
    Network("1G", "1 Gbit/s", Cluster(4, 1000, "200us", COMPUTE_SECONDS), "two_bits", "late_updates"),
    Network("100M", "100 Mbit/s, 25 ms", Cluster(4, 100, "25ms", COMPUTE_SECONDS), "two_bits", with_period(6)),
    Network("25M", "25 Mbit/s, 25 ms", Cluster(4, 25, "25ms", COMPUTE_SECONDS), "two_bits", with_period(22)),
)
SLOWEST = NETWORKS[-1]
STAND_INS = {"torchft": "ddp", "hivemind": "fp16_hook"}
"""The methods whose times replace those of two libraries on SLOWEST. At 100 Mbit/s, the stand-ins are about as fast
or faster."""
SLOWEST_SPECS = (with_period(4), SLOWEST.named, "late_sparse")
"""The specs that are compared on SLOWEST: the default period, the advised one, and sparse messages."""


@dataclass(frozen=True)
class Setting:
    """One way to train with another library, or with one host alone.

    Attributes:
        library: The name of a function in libraries.py.
        period: The batches from one exchange of the whole model to the next. DDP accumulates them.
        rate: The learning rate, as a multiple of DDP's best one.
        rank: The rank of PowerSGD.
        fragments: The parts of the model, which take turns.
        overlap: The delay of an exchange, as a fraction of the longest delay that the library allows.
        outer_rate: The learning rate of DiLoCo's outer optimizer, which has Nesterov's `momentum`.
        ramp: In round n, the outer momentum is at most n / (n + ramp).
        keep: The fraction of its own weights that a worker keeps at an outer step.
    """

    library: str
    period: int = 1
    rate: float = 1.0
    rank: int = 0
    fragments: int = 1
    overlap: float = 0.0
    outer_rate: float = 0.0
    momentum: float = 0.0
    ramp: int = 0
    keep: float = 0.0

    @property
    def delay(self) -> int:
        """The steps from the start of an exchange to the use of its result."""
        longest = self.period // self.fragments - 1 if self.library == "torchft" else self.period
        return ceil(self.overlap * longest)

    @property
    def accumulated(self) -> int:
        """The batches in a step of the optimizer."""
        return self.period if self.library == "fp16_hook" else 1

    def outer_momentum(self, round_number: int) -> float:
        return min(self.momentum, round_number / (round_number + self.ramp))

    def changes(self) -> Row:
        """Return the fields that differ from their defaults."""
        defaults = asdict(Setting(""))
        return {name: value for name, value in asdict(self).items() if value != defaults[name]}


@dataclass(frozen=True)
class Library:
    """A library, with the settings that its tuning may try.

    Attributes:
        name: The name in tables.
        first: The first trials.
        values: The values that each further trial may give to a field of a setting, in ascending order.
        trials_for_8_bits: Trials with the shorter periods that 8 bits allow. They come on top of `trials`.
        trials: The number of the first and the further trials together. The last SLOWEST_TRIALS are for SLOWEST.
    """

    name: str
    first: tuple[Setting, ...]
    values: Mapping[str, tuple[Any, ...]] = field(hash=False)
    trials_for_8_bits: tuple[Setting, ...] = ()
    trials: int = TRIALS + SLOWEST_TRIALS

    def neighbours(self, setting: Setting) -> Iterator[Setting]:
        """Yield the valid settings in which one field has the next lower or the next higher value."""
        for name, values in self.values.items():
            index = values.index(getattr(setting, name))
            for direction in (reversed(values[:index]), values[index + 1 :]):
                changed = (replace(setting, **{name: value}) for value in direction)
                yield from [each for each in changed if each.period % each.fragments == 0][:1]


RATES = (0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0)
BATCHES = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32)
OUR_OUTER_OPTIMIZER = {"outer_rate": 0.7, "momentum": 0.75, "ramp": 10}
"""The defaults of `relax updates`."""
_STREAMS = ((4, 2, 1.0), (24, 6, 0.5), (144, 6, 1.0))
_TUNED_TORCHFT = Setting("torchft", overlap=1.0, outer_rate=0.7, momentum=0.5, ramp=10)

# The first trials of a library have a period for each network. An exchange of the model in f32 takes about as long
# as 1.3, 13 and 130 steps.
TORCHFT = Library(
    "torchft's DiLoCo",
    (
        *(
            Setting("torchft", period, fragments=fragments, overlap=overlap, **outer)
            for outer in (OUR_OUTER_OPTIMIZER, {"outer_rate": 1.0, "momentum": 0.5})
            for period, fragments, overlap in _STREAMS
        ),
        Setting("torchft", 24, fragments=6, overlap=0.5, outer_rate=0.7, momentum=0.9, keep=0.5),  # as in the paper
    ),
    {
        "period": (2, 4, 6, 8, 12, 16, 24, 36, 48, 72, 96, 120, 144, 192, 240),
        "rate": RATES,
        "fragments": (1, 2, 4, 6),
        "overlap": (0.0, 0.5, 0.75, 1.0),
        "outer_rate": (0.5, 0.7, 1.0, 1.4),
        "momentum": (0.25, 0.5, 0.75, 0.9),
        "ramp": (0, 10),
        "keep": (0.0, 0.5),
    },
    trials_for_8_bits=(
        *(
            replace(_TUNED_TORCHFT, period=period, fragments=fragments)
            for period, fragments in ((2, 1), (4, 2), (6, 2), (8, 4), (36, 4), (36, 6), (48, 6))
        ),
        replace(_TUNED_TORCHFT, period=36, fragments=6, outer_rate=1.0, momentum=0.75),
    ),
)
HIVEMIND = Library(
    "hivemind",
    tuple(Setting("hivemind", period, 1.4, overlap=1.0) for period in (1, 8, 80)),
    {"period": (1, 2, 3, 4, 6, 8, 12, 16, 24, 40, 60, 80, 120, 240), "rate": RATES, "overlap": (0.0, 0.5, 1.0)},
    trials_for_8_bits=tuple(
        Setting("hivemind", period, rate, overlap=overlap)
        for period, rate in ((4, 1.0), (40, 0.7), (60, 0.7))
        for overlap in (0.5, 1.0)
    ),
)
POST_LOCAL = Library(
    "post-local SGD",
    tuple(Setting("post_local_sgd", period, 1.4) for period in (8, 40, 240)),
    {"period": (2, 4, 8, 12, 16, 24, 40, 60, 120, 240, 480), "rate": RATES},
)
LARGER_BATCHES = Library(
    "DDP with larger batches",
    tuple(Setting("fp16_hook", period, 1.4) for period in (2, 6, 16)),
    {"period": BATCHES, "rate": RATES},
)
LIBRARIES = (TORCHFT, HIVEMIND, POST_LOCAL, LARGER_BATCHES)
ONE_HOST = Library("one host alone", (Setting("alone"),), {"rate": RATES}, trials=4)
