"""Step-time statistics: each process's samples, and the typical step that is computed from all samples."""

from collections.abc import Callable, Sequence
from statistics import fmean, median_low
from typing import NamedTuple

import msgspec

SAMPLES = 8
"""The number of recent samples that a decision is based on."""
KEPT_SAMPLES = 40
"""The number of recent samples in which the run summary looks for the bottleneck."""


class StepSample(msgspec.Struct, frozen=True, array_like=True):
    """The total times of one step, or of a few steps if the plan has a period or a delay."""

    number: int
    """All processes give this number to their samples of the same steps."""
    steps: int
    seconds: float
    waits: list[float]
    """The seconds of each wait for an exchange."""
    in_flight: float = 0.0
    """The seconds in which an exchange of a plan was in flight."""
    overlap: float = 0.0
    """The seconds of computing after the first gradient, in which an exchange can run."""
    blocked: float = 0.0
    """The seconds in all calls that may wait for another rank, also within a host."""
    sending: float | None = None
    """The seconds from the start of the exchanges to their end. None if the host's leader exchanges for this rank."""
    calls: dict[str, float] = {}
    """The part of `blocked` in each of the script's own collectives, by its name."""
    call_counts: dict[str, int] = {}

    @property
    def own(self) -> float:
        """The seconds in which this rank wasn't blocked: its compute time, including the data loader."""
        return self.seconds - self.blocked


class TypicalStep(NamedTuple):
    """A typical step. The times are in seconds."""

    step: float
    waiting: float
    link: float
    """The time for which the exchanges occupy the link, including the part that overlaps with computing."""
    overlap: float | None = None
    steps: int = SAMPLES
    """The steps that the samples cover."""

    @property
    def computing(self) -> float:
        """The time of the step without its waits. This includes the data loader and the kernels of a plan."""
        return max(self.step - self.waiting, 1e-6)

    @property
    def slowdown(self) -> float:
        """The factor by which the waits lengthen the step."""
        return self.step / self.computing


def merge_samples(by_process: Sequence[Sequence[StepSample]], latency: float = 0.0) -> list[StepSample]:
    """Merge the samples that all processes have. `latency` is the one-way latency of the link, in seconds.

    In each exchange, all processes wait for the slowest process, which itself waits only for the network. So the
    shortest wait of each exchange counts. With uneven batches, another process is the slowest in each exchange.

    On a link with a long latency, two processes can alternately finish first. One step then takes 0.2 s on rank 0 and
    0.4 s on rank 1, and the next step the reverse. So the merged step is the mean, 0.3 s. The shortest wait is then too
    short by 0.1 s, so this difference is added to it, as far as the latency can explain it.
    """
    by_number = [{sample.number: sample for sample in samples} for samples in by_process]
    numbers = [number for number in by_number[0] if all(number in samples for samples in by_number)]
    return [_merge([samples[number] for samples in by_number], latency) for number in numbers]


def _merge(samples: Sequence[StepSample], latency: float) -> StepSample:
    if len({len(sample.waits) for sample in samples}) == 1:
        waits = sum(map(min, zip(*(sample.waits for sample in samples), strict=True)))
    else:
        waits = min(sum(sample.waits) for sample in samples)
    seconds = fmean(sample.seconds for sample in samples)
    mean_wait = fmean(sum(sample.waits) for sample in samples)
    head_start = min(seconds - min(sample.seconds for sample in samples), mean_wait - waits, latency)
    return msgspec.structs.replace(
        max(samples, key=lambda sample: sample.steps),
        seconds=seconds,
        waits=[waits + head_start],
        overlap=min(sample.overlap for sample in samples),
        in_flight=min(sample.in_flight for sample in samples),
    )


def typical_step(samples: Sequence[StepSample]) -> TypicalStep | None:
    """Return the medians of the samples, which ignore an occasional evaluation or save. None if there is no sample."""
    if not samples:
        return None

    def median(total: Callable[[StepSample], float]) -> float:
        return median_low(total(sample) / sample.steps for sample in samples)

    return TypicalStep(
        step=median(lambda sample: sample.seconds),
        waiting=median(lambda sample: sum(sample.waits)),
        link=median(lambda sample: max(sum(sample.waits), sample.in_flight)),
        overlap=median(lambda sample: sample.overlap),
        steps=sum(sample.steps for sample in samples),
    )
