"""The algorithms, models and networks of the study, and the files with its results."""

from dataclasses import dataclass

from benchmarks.support.results import Results

STEP_TIMES, HOROVOD, ABLATION, LEARNING, PREDICTION = Results.of_scripts(
    __file__, "step_times", "horovod", "ablation", "learning", "prediction"
)

DDP, ASYNCHRONOUS = "DDP", "async_average"
ALONE = "one worker alone"
"""The baseline that shows how much a worker learns without any exchange."""
ALGORITHMS = ("allreduce", "bytegrad", "qadam", "shift_one", "dcd_psgd", ASYNCHRONOUS)
MODELS = ("transformer", "CNN", "LSTM")
WORKERS = 4
COMPUTATION = 0.2
"""The seconds that the forward and the backward pass of a timed model take together."""


@dataclass(frozen=True)
class Network:
    """The link of each host. The latency is the time from one host to another, half of a round trip."""

    megabits: int
    milliseconds: float

    @property
    def link(self) -> str:
        """The network as `relaxc hosts` takes it."""
        return f"{self.megabits}Mbps, {self.milliseconds}ms"

    def __str__(self) -> str:
        rate = f"{self.megabits // 1000} Gbit/s" if self.megabits >= 1000 else f"{self.megabits} Mbit/s"
        return f"{rate}, {self.milliseconds:g} ms"


FAST, NARROW, DISTANT, NARROW_AND_DISTANT = Network(1000, 0.1), Network(20, 0.1), Network(1000, 50), Network(20, 50)
OVER_BANDWIDTH = (FAST, Network(100, 0.1), NARROW)
OVER_LATENCY = (FAST, Network(1000, 10), DISTANT)
NETWORKS = (*OVER_BANDWIDTH, *OVER_LATENCY[1:], NARROW_AND_DISTANT)


SMALL_BUCKET = 256 << 10
"""The bytes of a bucket in the ablation, an eighth of a timed model. The default buckets suit far larger models."""


@dataclass(frozen=True)
class Variant:
    """A variant of the ablation. If `bucket_bytes` is None, the plan keeps its default bucket sizes."""

    worker_per: str = "host"
    bucket_bytes: int | None = SMALL_BUCKET
    codec: str = "8bit"


ABLATION_HOSTS, ABLATION_WORKERS = 2, 8
ABLATION_NETWORK = Network(100, 5)
COMPLETE = "all three"
VARIANTS = {
    COMPLETE: Variant(),
    "no overlap": Variant(bucket_bytes=1 << 40),  # the only bucket is ready when the backward pass ends
    "no buckets": Variant(bucket_bytes=1),  # each tensor is exchanged alone
    "no hierarchy": Variant(worker_per="process"),
    "default buckets": Variant(bucket_bytes=None),
    "32 bits": Variant(codec="none"),
    "32 bits, no hierarchy": Variant(worker_per="process", codec="none"),
}

PAPER_HOSTS, PAPER_PER_HOST = 16, 8
PAPER_NETWORKS = (*(Network(1000 * gigabits, 0.1) for gigabits in (100, 25, 10, 1)), Network(10_000, 5))
"""The paper's cluster, for which steps are only predicted."""
GPT2_COMPUTATION = 0.5
"""The assumed seconds of a forward and a backward pass of GPT-2, as in benchmarks/step_time/steps."""
PREDICTED = tuple(algorithm for algorithm in ALGORITHMS if algorithm != ASYNCHRONOUS)
"""No step of `async_average` waits, and its bytes depend on the link, so there is nothing to predict."""
CHECKED_MODEL = "transformer"
"""The model whose measured steps are also predicted, which shows the error of the predictor."""

TRAINING_STEPS = 250
QADAM_WARM_UP = 0.2
"""The fraction of a training's steps in which `qadam` sends its gradients in full."""
AVERAGE_PERIODS = (2, 12)
"""`async_average` is trained once with each of these numbers of steps between two averages."""
