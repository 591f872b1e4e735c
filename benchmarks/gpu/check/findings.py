"""The results of the check on one host. Two hosts send them to each other as JSON."""

from enum import StrEnum

import msgspec

from benchmarks.end_to_end.fine_tuning.training import Step
from relaxc.autotune.summary import RunRecord


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


class Outcome(msgspec.Struct):
    """How a part of the check has ended. `output` is the end of the log of a part that has failed."""

    part: str
    verdict: Verdict
    seconds: float
    message: str
    output: str = ""


class Facts(msgspec.Struct):
    """The GPUs and the software of a host. `lacks_p2p` is true for cards whose driver breaks NCCL's P2P."""

    gpus: list[str]
    versions: dict[str, str]
    topology: str = ""
    lacks_p2p: bool = False


class Training(msgspec.Struct):
    """The results of one fine-tuning on rank 0. If the run has failed, `steps` ends at the failure."""

    method: str
    steps: list[Step]
    summary: RunRecord | None
    log: list[str]
    """The lines that relaxc has logged."""


class Comparison(msgspec.Struct):
    """The fine-tunings on one kind of link. The first fine-tuning uses DDP."""

    title: str
    notes: list[str]
    trainings: list[Training] = []


class Findings(msgspec.Struct):
    """The results of one host, from which the page is written."""

    is_mock_gpu: bool
    outcomes: list[Outcome] = []
    facts: Facts | None = None
    doctor: str = ""
    kernels: list[dict[str, str | bool | float]] = []
    comparisons: list[Comparison] = []
